"""The daemon's own control plane for many sites in virtual time: see `docs/contributing.md`.

`peer` assembles one site from the daemon's real parts and from `stand_ins`, and `simulated_mesh` joins the sites. Each
`user` sends requests while the `injector` breaks things. `checks` has the invariants, and the `oracle` asks whether the
hardware could have done better. `simulations.rehearsal.virtual` plays a scenario with all of these.
"""
