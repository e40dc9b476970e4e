"""A worker that is killed while it writes into its neighbour's UCX receive queue blocks that queue for good."""

import struct
from pathlib import Path

import pytest

from simulations.processes import SiteSpec
from tests.support.e2e.fleets import DRAFT, NO_PROBES, PROMPTS, READY_TIMEOUT_S, SPEED, TOKENS, converged
from tests.support.transport.harness import UCX

pytestmark = [pytest.mark.e2e, pytest.mark.long, *UCX.marks]
DEVICE = f"cpu,threads=1,memory=1GiB,{SPEED}"
#: A queue's shared memory begins with `uct_mm_fifo_ctl_t`: the count of claimed slots, and later the receiver's pid.
HEAD, CONTROL_BYTES = struct.Struct("<Q"), 256
#: The segments for payloads are larger.
QUEUE_BYTES = 100_000


def claim_slots(pid):
    """Claim a slot in each receive queue of a stopped process and leave it empty, as a killed sender would."""
    with Path(f"/proc/{pid}/mem").open("r+b", buffering=0) as memory:
        for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
            start, end = (int(address, 16) for address in line.split()[0].split("-"))
            if ("/SYSV" in line or "ucx_shm" in line) and end - start < QUEUE_BYTES:
                memory.seek(start)
                control = memory.read(CONTROL_BYTES)
                if struct.pack("<i", pid) in control:
                    memory.seek(start)
                    memory.write(HEAD.pack(HEAD.unpack_from(control)[0] + 1))


def test_an_answer_goes_on_although_the_surviving_workers_queue_is_blocked():
    with converged([SiteSpec("ams", (DEVICE, DEVICE))], transport="ucx", **NO_PROBES) as (fleet, client):
        job = client.submit(DRAFT, "pipeline", {"shards": [1, 1], "draft": "off", "context": 512})
        job.wait(READY_TIMEOUT_S)
        survivor, victim = fleet.workers("ams")
        with job.stream(PROMPTS[0], max_tokens=TOKENS, ignore_eos=True) as stream:
            next(iter(stream))
            victim.suspend()
            survivor.suspend()
            claim_slots(survivor.pid)
            victim.kill()
            survivor.resume()
            list(stream)
        assert len(stream.generation.token_ids) == TOKENS
        assert survivor.is_running()
        assert job.refresh().epoch > 2, "the first recovery must have met the blocked queue"
