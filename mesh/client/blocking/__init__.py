"""The client for scripts, which `import mesh` gives you. Each call waits for its answer.

`api`, `calls`, `many` and `stream` are generated from `mesh.client.aio`: see `mesh.client`.
"""

from mesh.client.blocking.api import Job, Mesh, connect, submit
from mesh.client.blocking.stream import Stream

__all__ = ["Job", "Mesh", "Stream", "connect", "submit"]
