"""Work for a client's scheduler, and the paths between its sites."""

import hashlib

from mesh.tasks.client.work import Work
from topology.network.paths import Path

PATHS = {(one, other): Path(0.001, 1e9, 0.002) for one in "ab" for other in "ab"}


def work(*inputs, name="f", **options):
    return Work(name, hashlib.sha256(name.encode()).digest(), b"", b"", inputs, **options)
