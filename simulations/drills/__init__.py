"""Named drills: real daemons and workers on this machine, a fault in the middle of an answer, and checks afterwards.

Most are files in `scenarios/`, which `catalogue` reads. `session` starts their sites, and `perform` plays them with
the clients and the watcher of `simulations.rehearsal.real`. The others have a module each. Every drill fills a
`record`, which gives the report of a scenario file.
"""
