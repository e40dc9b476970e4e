"""The peer daemon, one process a site. It imports neither torch, nor the worker, nor the client.

A peer has two roles. It is the *owner* of the jobs that were submitted to it, and a *host* of workers for any owner.

- `services` (gRPC) and `http` take calls, and `trust` authenticates the callers.
- `owner` plans, deploys and recovers jobs. `host` runs their workers. `jobs` has what the two share.
- `network` turns gossip into the planner's snapshot, and reaches other peers.
- `power` puts sites to sleep and wakes them, and `sharing` lends a site's devices.
- `lan` finds peers nearby, and `dashboard` is the web page.

`mesh.app` assembles these into a process.
"""
