"""The helper process that tokenises, renders chat templates and plans for the daemon.

Users decide how long this work takes, and a library may crash on it. So it runs in a separate process with limits of
time and memory. If that dies or takes too long, only the request that it worked on fails, and a new one is started.
"""

#: The code in a helper's answer for an error of `topology`, which is no MeshError.
TOPOLOGY = "topology"
