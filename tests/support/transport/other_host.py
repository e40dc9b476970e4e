"""Processes in the second guest of `scripts/try_rdma.py`, and the packet counters of both guests' RDMA adapters."""

import os
import shlex
import signal
import subprocess
import time
from pathlib import Path

#: The addresses of this guest and the other one; empty anywhere else.
HOSTS = tuple(filter(None, os.environ.get("ISTHMUS_TEST_HOSTS", "").split(",")))
_COUNTER = "/sys/class/infiniband/rxe0/ports/1/hw_counters/rcvd_pkts"


class RemoteProcess(subprocess.Popen):
    """A command in the other guest, with its standard input and output as text."""

    def __init__(self, command):
        super().__init__(["busybox", "nc", HOSTS[1], "514"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.stdin.write(f"echo $$; exec {shlex.join(map(str, command))}\n")
        self.stdin.flush()
        self.remote_pid = int(self.stdout.readline())

    def send_signal(self, number):
        if self.poll() is None:
            run_there("kill", f"-{signal.Signals(number).name.removeprefix('SIG')}", self.remote_pid)


def run_there(*command):
    """The output of a command in the other guest."""
    with RemoteProcess(command) as process:
        return process.stdout.read()


def packets():
    """How many packets this guest's adapter and the other one's have received."""
    time.sleep(0.05)  # the kernel refreshes counters every 10 ms
    return int(Path(_COUNTER).read_text()), int(run_there("cat", _COUNTER))
