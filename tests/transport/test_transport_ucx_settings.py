"""The settings that UCX gets on a machine with RDMA. `make rdma` shows their effect between two machines."""

import subprocess
import sys

from tests.support.e2e.fleets import needs

WITH_AN_ADAPTER = """
from transport.ucx import rdma
rdma.usable_devices = lambda: ["rxe0"]
from transport.ucx.binding import CONFIG
print(*(CONFIG.get(name) for name in ("RC_TIMEOUT", "RC_RETRY_COUNT", "UD_TIMEOUT")))
"""


def test_busy_and_idle_endpoints_give_a_silent_adapter_up_in_seconds():
    needs("ucx")
    assert subprocess.check_output([sys.executable, "-c", WITH_AN_ADAPTER], timeout=120) == b"500ms 6 5s\n"
