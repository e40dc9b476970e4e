"""Assembles the daemon from its components, and runs it.

Begin at `main`, the process of `mesh up`. `bootstrap` opens the site's address, devices and identity, and `daemon`
starts all components. `control_plane` connects the owner's and the host's side of jobs, and `peer` is the running peer
as its ports see it. Most other modules connect one feature to the peer, such as `http`, `tasks` or `sleeping`.
"""
