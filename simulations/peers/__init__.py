"""Runs the daemon's own control plane for many sites in virtual time: see `docs/contributing.md`.

A seed draws a `scenario`. `run` plays it on a `simulated_mesh`, where each `user` sends requests while `faults` come
and go, and `checks` watches the invariants. `peer` assembles one site from the daemon's real parts and from
`stand_ins`.
"""
