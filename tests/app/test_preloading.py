"""A peer holds preloaded processes only around the mesh's jobs, and imports at its start what its loop needs."""

import subprocess
import sys

import pytest
import trio

from mesh.app.preloading import KEEP_S, preload_for_jobs


@pytest.mark.parametrize(
    ("jobs", "expected"),
    [
        ([], [("release", 0), ("release", 1), ("release", 2), ("release", 3)]),
        ([(0.5, 2)], [("release", 0), ("preload", 0.5), ("release", 3)]),
        ([(0, 1), (1.5, 2)], [("preload", 0), ("release", 3)]),
        ([(0, 1), (2.5, 9)], [("preload", 0), ("release", 2), ("preload", 2.5)]),
    ],
)
async def test_a_job_brings_the_processes_and_a_long_rest_ends_them(autojump_clock, jobs, expected):
    calls = []

    def note(what):
        calls.append((what, round(trio.current_time() / KEEP_S, 1)))

    async def preload():
        note("preload")

    def has_jobs():
        return any(start <= trio.current_time() / KEEP_S < end for start, end in jobs)

    with trio.move_on_after(3.1 * KEEP_S):
        await preload_for_jobs(has_jobs, preload, lambda: note("release"))
    assert calls == expected


def test_a_daemon_chooses_relays_without_an_import_that_would_stall_its_loop():
    code = """
import sys
import mesh.app.daemon
from tests.support.topology.meshes import mesh, site
from topology.network.relays import relays

snapshot = mesh([site(name, relays=True) for name in "abc"], {"a-b": 10, "b-c": 10, "a-c": 100})
before = set(sys.modules)
print(relays(snapshot), *set(sys.modules) - before)
"""
    assert subprocess.check_output([sys.executable, "-c", code], text=True, timeout=60) == "{('a', 'c'): 'b'}\n"
