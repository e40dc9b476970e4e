"""A site's own models are hashed once, in a thread that tells how far it is and that ends with whoever asked."""

import threading

import pytest
import trio

from mesh.daemon.jobs.progress import JobProgress, SiteProgress
from mesh.daemon.owner.job import OwnedJob
from mesh.errors import ModelError
from mesh.protocol.job_states import JobState
from mesh.weights import own
from mesh.weights.own import OwnModels
from mesh.weights.scan import scan
from tests.support.weights.weight_models import write_folder

WAIT_S = 10.0


async def test_hashing_is_told_to_all_who_wait_and_done_once(tmp_path, monkeypatch):
    folder = write_folder(tmp_path / "m", layers=1)
    go_on, scans, heard = threading.Event(), [], []

    def slow(folder, name, progress):
        scans.append(name)
        progress(3, 8)
        assert go_on.wait(WAIT_S)
        return scan(folder, name, progress)

    monkeypatch.setattr(own, "scan", slow)
    monkeypatch.setattr(own, "REPORT_INTERVAL_S", 0.001)
    models = OwnModels(tmp_path / "kept")

    def tell(who):
        def told(done, total):
            heard.append((who, done, total))
            if {("a", 3, 8), ("b", 3, 8)} <= set(heard):
                go_on.set()

        return told

    async with trio.open_nursery() as nursery:
        for who in "ab":
            nursery.start_soon(models.hashed, folder, who, tell(who))
    assert len(scans) == 1 and list(models.models) == [scan(folder, "m").root]


async def test_cancelling_ends_the_hashing(tmp_path, monkeypatch):
    folder = write_folder(tmp_path / "m", layers=1)
    began, ended = trio.Event(), threading.Event()

    def endless(folder, name, progress):
        trio.from_thread.run_sync(began.set)
        try:
            while True:
                progress(1, 2)
                ended.wait(0.001)
        finally:
            ended.set()

    monkeypatch.setattr(own, "scan", endless)
    with trio.fail_after(WAIT_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(OwnModels(tmp_path / "kept").hashed, folder, "m")
            await began.wait()
            nursery.cancel_scope.cancel()
    assert ended.is_set()


async def test_a_model_that_changed_is_not_known_by_its_root_any_more(tmp_path):
    folder = write_folder(tmp_path / "m", layers=1)
    models = OwnModels(tmp_path / "kept")
    root = (await models.hashed(folder, "m")).manifest.root
    assert (await models.with_root(root)).folder == folder
    (folder / "model.safetensors").write_bytes(b"cut off")
    assert await models.with_root(root) is None
    assert not models.models  # it would hide a copy in the cache
    with pytest.raises(ModelError):
        await models.hashed(folder, "m")
    assert not models.models
    later = OwnModels(tmp_path / "kept")
    await later.look()
    assert not later.models


def test_a_job_says_that_files_are_verified_while_it_loads():
    job = OwnedJob("j", "m", "auto", {}, "a", state=JobState.LOADING)
    job.set_progress(JobProgress(steps=(SiteProgress("a", "verifying", 1, 2),)))
    assert job.status().verifying
    job.transition(JobState.READY)
    assert not job.status().verifying
