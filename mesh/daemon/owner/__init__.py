"""Jobs: their owner plans, deploys and serves them, and recovers them when a site is lost.

A submission passes through these, in order:

1. `registry` checks it, and creates a `job` with its `coordinator`.
2. `decision` says what the job does next, and `rings` has that done.
3. `proposals` finds the candidates to choose from, and `planning` asks the planner for them.
4. `deployment` has the sites load their shards and connect them. One such deployment is an *epoch*.
5. `requests` configures the servers that admit requests to the rings.

A job outlives its owner through `succession`, and a restart of the mesh through `restart`.
"""
