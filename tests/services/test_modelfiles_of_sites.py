"""Whose Modelfile a name gets, where several sites have models."""

from types import SimpleNamespace

import pytest

from mesh.daemon.host.weights.holdings import read_fingerprints
from mesh.daemon.host.weights.local_models import LocalModels
from mesh.daemon.host.weights.published import PublishedModels
from mesh.daemon.jobs.published import PublishedJob
from mesh.daemon.jobs.rights import User
from mesh.daemon.services.model_directory import ModelDirectory
from mesh.errors import ModelError, PeerUnreachable
from mesh.names.fingerprint import Fingerprint
from mesh.names.folders import find_models
from tests.support.weights.ollama_store import create

ADA = User("ada")


class Sites:
    """The directories of some sites, which share their gossip. Each has a store in its folder."""

    def __init__(self, root):
        self.root, self.held, self.jobs, self.directories, self.asked = root, {}, {}, {}, []
        self.trusted, self.silent, self.gone = set(), set(), set()

    async def add(self, site, withhold=(), **systems):
        for name, system in systems.items():
            create(self.root / site, name, b"GGUF", **({"system": system} if system else {}))
        local = LocalModels(
            site, withhold=withhold, publish=lambda it: self.held.update({site: it}), held=self.held.copy
        )
        local.alive = lambda site: site not in self.gone
        names = SimpleNamespace(trusts=self.trusted.__contains__)
        weights = SimpleNamespace(site=site, local=local, names=names, published=PublishedModels(self.root / "none"))
        self.directories[site] = directory = ModelDirectory(
            [],
            weights,
            SimpleNamespace(alive=local.alive, remote=self.remote),
            self.jobs.copy,
            models=None,
            aliases={"pirate": "flint"},
            find_files=lambda: find_models(None, [str(self.root / site)], self.root / f"{site}-links"),
            modelfiles=self.root / f"{site}-modelfiles",
        )
        await directory.scan()
        return local

    def remote(self, site):
        async def modelfile(name):
            self.asked.append(site)
            if site in self.silent:
                raise PeerUnreachable("no answer")
            return (await self.directories[site].modelfiles.for_site(name)).written().encode()

        return SimpleNamespace(modelfile=modelfile)

    async def system(self, name, job=""):
        found = await self.directories["here"].modelfiles.of(name, ADA, job)
        return found and found.system


@pytest.fixture(name="sites")
def _sites(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "hub"))
    return Sites(tmp_path)


async def test_this_site_precedes_the_jobs_owner_and_that_a_trusted_site_and_a_stranger_has_no_say(sites):
    for site in ("lima", "oslo"):
        await sites.add(site, flint=site)
    await sites.add("here")
    assert await sites.system("flint") is None
    sites.trusted.add("oslo")
    assert await sites.system("flint") == "oslo"
    sites.jobs["1234"] = ("lima", PublishedJob(model="flint", names=("gpt-4o",)))
    assert {await sites.system(name) for name in ("Flint:latest", "1234", "gpt-4o", "pirate", "")} == {"lima"}
    await sites.add("here", flint="")
    assert await sites.system("flint") is None


async def test_a_name_that_only_a_job_answers_to_has_that_jobs_modelfile_and_a_twin_has_its_own(sites):
    await sites.add("lima", flint="Arr.", base="")
    await sites.add("here")
    sites.jobs["1234"] = ("lima", PublishedJob(model="flint"))
    assert [await sites.system(name, "1234") for name in ("someone/flint", "base")] == ["Arr.", None]


async def test_a_name_of_two_jobs_has_the_modelfile_of_the_job_that_answers(sites):
    await sites.add("here", flint="Arr.", silver="Ahoy.")
    for job, model in (("1", "flint"), ("2", "silver")):
        sites.jobs[job] = ("lima", PublishedJob(model=model, names=("gpt-4o",)))
    assert [await sites.system("gpt-4o", job) for job in "12"] == ["Arr.", "Ahoy."]


async def test_a_modelfile_is_fetched_once_for_each_version_and_outlasts_its_site(sites):
    await sites.add("lima", flint="one")
    await sites.add("here")
    sites.trusted.add("lima")
    assert [await sites.system("flint") for _ in range(2)] == ["one", "one"] and sites.asked == ["lima"]
    await sites.add("lima", flint="two")
    sites.silent.add("lima")
    with pytest.raises(ModelError, match="lima does not send the Modelfile of flint"):
        await sites.system("flint")
    sites.silent.clear()
    assert await sites.system("flint") == "two"
    sites.gone.add("lima")
    assert await sites.system("flint") == "two"
    await sites.add("here")  # a restart
    assert await sites.system("flint") == "two"
    sites.gone.clear()
    await sites.add("lima", flint="")
    assert await sites.system("flint") is None
    sites.gone.add("lima")
    await sites.add("here")
    assert await sites.system("flint") is None


@pytest.mark.parametrize(("confined", "system"), [(False, "Arr."), (True, None)])
async def test_a_running_models_modelfile_is_here_before_the_first_request_unless_its_job_is_confined(
    sites, confined, system
):
    await sites.add("lima", flint="Arr.")
    await sites.add("here")
    sites.jobs["1234"] = ("lima", PublishedJob(model="flint", confined=confined))
    sites.silent.add("lima")
    assert await sites.directories["here"].modelfiles.prefetch() == confined
    sites.silent.clear()
    assert await sites.directories["here"].modelfiles.prefetch()
    sites.gone.add("lima")
    sites.jobs["1234"] = ("oslo", PublishedJob(model="flint"))
    assert await sites.system("flint") == system


async def test_a_site_with_the_same_weights_under_another_name_takes_the_modelfile_of_the_jobs_site(sites):
    await sites.add("lima", flint="Arr.")
    for site in ("here", "oslo"):
        (await sites.add(site, base="")).note_opened(str(sites.root / "same"), "flint", for_shard=True)
    sites.jobs["1234"] = ("lima", PublishedJob(model="flint"))
    assert await sites.system("flint") == "Arr."
    sites.gone.add("lima")
    sites.jobs["1234"] = ("oslo", PublishedJob(model="flint"))
    assert await sites.system("flint") == "Arr."


async def test_a_damaged_copy_of_a_modelfile_is_fetched_again(sites):
    await sites.add("lima", flint="one")
    (sites.root / "here-modelfiles").write_bytes(b"\x81\xa5flint")
    await sites.add("here")
    sites.trusted.add("lima")
    assert await sites.system("flint") == "one"


async def test_a_withheld_models_modelfile_is_sent_only_while_it_runs(sites):
    lima = await sites.add("lima", ["flint"], flint="Arr.")
    await sites.add("here")
    assert "modelfiles" not in sites.held["lima"]
    with pytest.raises(ModelError, match="withholds"):
        await sites.directories["lima"].modelfiles.for_site("flint")
    lima.note_opened(str(sites.root / "opened"), "flint")
    sites.jobs["1234"] = ("lima", PublishedJob(model="flint"))
    assert await sites.system("flint") == "Arr."


async def test_the_modelfiles_of_a_trusted_site_are_here_before_it_sleeps(sites):
    await sites.add("lima", flint="Arr.", private="Hush.")
    await sites.add("oslo", silver="Ahoy.")
    await sites.add("stranger", hook="Avast.")
    local = await sites.add("here")
    local.may_sleep = lambda site: site != "oslo"
    sites.trusted.update(("lima", "oslo"))
    sites.jobs["1234"] = ("lima", PublishedJob(model="private", confined=True))
    for _ in range(2):
        assert await sites.directories["here"].modelfiles.prefetch()
    sites.gone.add("lima")
    assert await sites.system("flint") == "Arr." and sites.asked == ["lima"]


async def test_all_names_of_a_hashed_blob_are_announced_with_its_root(sites, tmp_path):
    def roots():
        return {row["name"]: row["root"] for row in sites.held["lima"]["models"]}

    store = tmp_path / "lima"
    create(store, "other", b"GGUF2")
    create(store, "seeing", b"GGUF", projector=b"GGUF3")
    local = await sites.add("lima", withhold=["private"], flint="Arr.", base="", private="")
    link = local.found["flint"].path
    local.note_fingerprint("flint", link, Fingerprint(sampled="abc"))
    root = b"r" * 32
    row = {"root": root, "name": "flint", "path": link, "layers": [], "bytes": 4, "total_bytes": 4, "cached": False}
    local.store_changed([row], {})
    assert roots() == {"flint": root, "base": root, "other": b"", "seeing": b""}
    assert read_fingerprints(sites.held["lima"], "base") == {"abc"}

    create(store, "flint", b"GGUF2")
    local.found_changed(find_models(None, [str(store)], tmp_path / "lima-links"))
    assert not roots()["other"]
