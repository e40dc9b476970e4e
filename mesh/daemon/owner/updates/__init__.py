"""Changes a service while it serves. `mesh.daemon.jobs.revisions` has the terms, and `changes` the rules."""
