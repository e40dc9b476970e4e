"""The files of served jobs: they hold everything, survive a full disk, and are never taken for empty."""

import errno
import json
import math
from dataclasses import replace
from pathlib import Path

import msgpack
import pytest

from mesh.app.peer import _entry
from mesh.common.codec import convert, convert_valid, encode
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.published import PublishedJob
from mesh.daemon.jobs.rights import Rights, User
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.restart.store import JobFolder
from mesh.daemon.owner.restart.stored import StoredJob
from mesh.daemon.owner.state.ownership import Ownership
from mesh.daemon.owner.state.successors import Successors
from mesh.daemon.owner.succession.claims import claim_of, own_claim
from mesh.daemon.owner.succession.record import RecordedJob, pack_job
from tests.support.owner.job_fakes import SPEC
from topology import Device, Site, Snapshot, partition

DEVICE = Device("cpu0", "cpu", "test", 1 << 30, 1 << 30, {"float32": 1e10}, 1e10)
PLAN = partition(Snapshot((Site("a", "", (DEVICE,)),), ()), SPEC)
INFO = ModelInfo(SPEC, Path(), frozenset({2}), content="word")


def job(name="0123456789ab"):
    found = OwnedJob(name, "/models/toy", "auto", {"priority": 3}, "a", counter=7, plan=PLAN)
    found = replace(
        found, names=["house"], rights=Rights("ada", {"bob"}), successors=Successors(("b", "c")), offer=b"\x01"
    )
    found = replace(found, listed="key", listed_by="b", ownership=Ownership((b"\x00\xff",)))
    found.rights.submitted(User("ada"))
    return found


def stored(name="0123456789ab"):
    return StoredJob.of(job(name), PLAN, INFO, "/models/toy", 0.0)


async def test_a_record_comes_back_whole_and_its_tombstone_takes_its_place(tmp_path):
    folder = JobFolder(tmp_path / "served")
    assert folder.load() == ([], [])
    await folder.save(stored())
    assert folder.load() == ([stored()], [])
    await folder.bury(stored().id)
    assert folder.load() == ([], [stored()])
    await folder.delete(stored().id)
    assert not list((tmp_path / "served").iterdir())


async def test_the_id_that_another_site_chose_is_no_path(tmp_path):
    folder = JobFolder(tmp_path / "served")
    await folder.save(stored("../outside"))
    assert folder.load().served == [stored("../outside")] and [each.name for each in tmp_path.iterdir()] == ["served"]


async def test_a_full_disk_keeps_the_last_record_and_lets_a_job_end(tmp_path, monkeypatch):
    def full(path, content):
        raise OSError(errno.ENOSPC, "No space left on device")

    folder = JobFolder(tmp_path)
    await folder.save(stored())
    monkeypatch.setattr(Path, "write_bytes", full)
    with pytest.raises(OSError, match="No space"):
        await folder.save(replace(stored(), counter=8))
    assert folder.load().served == [stored()]
    await folder.bury(stored().id)
    assert folder.load() == ([], [stored()])


def changed(**keys):
    return json.dumps(json.loads(stored("bad").encode()) | keys).encode()


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (b"", "it is not JSON"),
        (stored("bad").encode()[:200], "it is not JSON"),
        (b"\xff\xfe\x00", "it is not JSON"),
        (b"{}", "it lacks the key 'version'"),
        (b"[]", "it is not the record of a job"),
        (changed(version=2), "it has version 2, and this release reads 1"),
        (changed(id="another"), "it is the record of job 'another'"),
        (changed(constraints={"stages": "many"}), "stages"),
        (changed(plan={"stages": 1}), ""),
        (changed(keep_alive_s=-1), "cannot stay"),
        (stored("bad").encode().replace(b'"memory_bytes": ', b'"memory_bytes": null, "was": '), "not the record"),
    ],
    ids=range(11),
)
async def test_a_record_that_cannot_be_read_is_named_and_kept_and_the_others_are_read(tmp_path, caplog, content, why):
    folder = JobFolder(tmp_path)
    await folder.save(stored())
    (tmp_path / "bad.json").write_bytes(content)
    assert folder.load().served == [stored()]
    (message,) = caplog.messages
    assert message.startswith(f"{tmp_path}/bad.json cannot be read, and is left as it is") and why in message
    assert (tmp_path / "bad.json").read_bytes() == content


def test_keys_of_a_later_release_are_skipped_on_the_disk_and_in_a_successors_record():
    assert StoredJob.decode(changed(later=[1])) == stored("bad")
    owned = job()
    owned.rights.foreground["ada"] += 1
    said = msgpack.unpackb(pack_job(owned, INFO, b"x"))
    kept = RecordedJob.read(msgpack.packb(said | {"later": [1]}), owned.id, "b").job
    assert (kept.listed, kept.listed_by, kept.rights) == ("key", "b", owned.rights)


def test_a_provisional_owner_outranks_a_dormant_copy_even_of_a_later_epoch():
    dormant = stored().job()
    provisional = replace(job(), state="recovering", counter=1, ownership=Ownership(provisional=True))
    claims = [claim_of("a", convert(_entry(each), PublishedJob)) for each in (dormant, provisional)]
    assert claims == [own_claim(dormant), own_claim(provisional)]
    assert own_claim(dormant) < own_claim(provisional) < own_claim(replace(provisional, ownership=Ownership()))


def test_a_dormant_job_has_the_weakest_claim_also_for_a_peer_that_reads_only_state_and_epoch():
    dormant, running = stored().job(), replace(job(), state="recovering", counter=1)
    assert own_claim(replace(dormant, counter=6)) < own_claim(dormant) < own_claim(running)
    claims = [claim_of("a", convert(_entry(each), PublishedJob)) for each in (dormant, running)]
    assert claims == [own_claim(dormant), own_claim(running)]
    assert (_entry(dormant)["state"], _entry(dormant)["epoch"]) == ("recovering", 0)


@pytest.mark.parametrize("quota_bytes", [0, 5 << 30, math.inf])
def test_the_quota_outlasts_a_restart_and_a_change_of_owner(quota_bytes):
    owned = replace(job(), quota_bytes=quota_bytes)
    assert StoredJob.decode(StoredJob.of(owned, PLAN, INFO, "", 0.0).encode()).job().quota_bytes == quota_bytes
    assert RecordedJob.read(pack_job(owned, INFO, b""), owned.id, "b").job.quota_bytes == quota_bytes


@pytest.mark.parametrize("value", [-1, "much", math.nan, []])
def test_a_quota_that_cannot_be_is_refused(value):
    with pytest.raises(ValueError, match=r"quota|float|record"):
        StoredJob.decode(changed(quota_bytes=value))


def test_a_stored_job_is_published_with_a_weak_claim():
    stored = OwnedJob("1", "toy", "auto", {}, "b", names=("chat",), ownership=Ownership((b"x",), dormant=True))
    fields = {"model": "toy", "state": "planning", "epoch": 0, "dormant": 0, "priority": stored.priority}
    fields |= {"user": stored.rights.submitter, "held": {}, "appointments": [b"x"], "names": ["chat"]}
    assert encode(_entry(stored)) == encode(fields)


def test_an_odd_field_of_a_published_job_costs_no_other():
    entry = {"state": "ready", "epoch": -1, "held": 3, "for": [], "later": 1}
    assert convert_valid(entry, PublishedJob) == PublishedJob(state="ready", granted=[])
