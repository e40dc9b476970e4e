"""A draft model learns while its site rests, and is exchanged only for one that guesses better."""

import json
import subprocess
from pathlib import Path

import pytest
import trio

from mesh.app.distillation import REST_S, DraftDistiller
from mesh.daemon.host.hosted import HostedJob
from mesh.errors import WorkerError

JOB = HostedJob("a/j", (3, "a"))


class Site:
    """A worker with an answer to learn from now and then, and trainings that take 20 s each."""

    def __init__(self, folder, *results, busy=()):
        self.results, self.busy, self.folder = list(results), busy, folder
        self.there, self.loaded, self.begun = [(JOB, "cpu0")], [], []
        self.lessons = DraftDistiller(self, lambda: self.there, self.is_busy, folder, self.run_process)

    def is_busy(self):
        return any(begin <= trio.current_time() - self.start < end for begin, end in self.busy)

    async def lesson(self, job, epoch, device):
        assert (job, epoch, device) == ("a/j", (3, "a"), "cpu0")
        return {"draft": "small", "answers": [[[1, 2], 1]] if self.results else []}

    async def load_draft(self, job, epoch, device, path):
        self.loaded.append(Path(path))
        assert self.loaded[-1].parent.parent == self.folder / "drafts"

    async def run_process(self, command):
        folder = Path(command[-1])
        assert (folder / "lesson").exists()
        self.begun.append(round(trio.current_time() - self.start))
        await trio.sleep(20)
        (folder / "model").mkdir()
        return subprocess.CompletedProcess(command, 0, json.dumps(self.results.pop(0)).encode())

    async def run(self, seconds):
        self.start = trio.current_time()
        with trio.move_on_after(seconds):
            await self.lessons.run()


def result(before, after):
    return {"before": before, "after": after}


async def test_only_a_better_one_is_taken(tmp_path, autojump_clock):
    site = Site(tmp_path, result(0.4, 0.6), result(0.6, 0.5), result(0.6, 0.6), result(0.6, 0.7))
    left = []

    async def watch():
        await trio.sleep(8 * REST_S)
        left.extend((tmp_path / "drafts").iterdir())
        site.there = []  # the job ends
        await trio.sleep(2 * REST_S)
        left.append(list((tmp_path / "drafts").iterdir()))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        await site.run(12 * REST_S)
    assert len(site.loaded) == 2 and not site.results
    assert left == [site.loaded[-1].parent, []]


async def test_a_job_that_needs_the_site_ends_a_training_which_begins_again_later(tmp_path, autojump_clock):
    site = Site(tmp_path, result(0.4, 0.6), busy=[(40, 60)])
    await site.run(10 * REST_S)
    assert site.begun == [30, 90]
    assert len(site.loaded) == 1


@pytest.mark.parametrize("found", [{"error": "worker", "message": "no memory"}, None])
async def test_what_fails_is_told_and_changes_nothing(tmp_path, autojump_clock, caplog, found):
    site = Site(tmp_path, found)
    if found is None:
        site.lessons._pool.lesson = fails
    await site.run(3 * REST_S)
    assert not site.loaded
    assert "job a/j: its draft model does not learn: no memory" in caplog.text


async def test_a_disk_that_takes_nothing_ends_only_the_lessons(tmp_path, autojump_clock, caplog):
    (tmp_path / "drafts").write_text("no folder can be made here")
    site = Site(tmp_path, result(0.4, 0.6))
    await site.run(3 * REST_S)
    assert not site.loaded and "its draft model does not learn" in caplog.text


async def fails(*arguments):
    raise WorkerError("no memory")
