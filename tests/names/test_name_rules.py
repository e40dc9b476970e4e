"""The rules of names against a reference model, over generated sequences of commands at three sites."""

from collections import Counter
from dataclasses import dataclass

import pytest
from hypothesis import seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test

from mesh.errors import JobFailed, JobNotFound
from mesh.names.entries import JobLocation, KnownModel, RemoteModel
from mesh.names.fingerprint import UNKNOWN, Fingerprint, fingerprint
from mesh.names.folders import FoundModel
from mesh.names.reference import parse
from mesh.names.rules import ModelIndex, choose, originals

SITES, NAMES = ("ams", "fra", "nyc"), ("coder", "coder++")
TIE = "tie"
sites, names = st.sampled_from(SITES), st.sampled_from(NAMES)


@dataclass
class Job:
    owner: str
    name: str
    content: str
    is_held: bool
    #: Whether its owner has started it from a file of its own.
    is_at_home: bool


class Mesh(RuleBasedStateMachine):
    """The reference knows each file's and each job's content, and nothing of spellings, ranks or fingerprints."""

    def __init__(self, reached):
        super().__init__()
        self.reached, self.files, self.jobs, self.started = reached, {}, {}, 0

    def contents(self, name):
        return {content for (_, each), content in self.files.items() if each == name}

    def expected(self, site, name):
        """The kind of case, and the contents that may answer. With none, the name is loaded."""
        named = [job for job in self.jobs.values() if job.name == name]
        if own := self.files.get((site, name)):
            if any(job.content == own for job in named):
                return "present", {own}
            if kept := {job.content for job in named if job.is_held and job.is_at_home and job.owner == site}:
                return "submitted", kept
            if any((job.owner, job.content, job.is_held) == (site, own, False) for job in self.jobs.values()):
                return "twin", {own}
            return "outdated" if named else "load", set()
        jobs = [job for job in named if job.content in self.contents(name)] or [job for job in named if job.is_held]
        jobs = [job for job in jobs if job.owner == site] or jobs
        return "elsewhere" if jobs else "outdated elsewhere" if named else "load", {job.content for job in jobs}

    def index(self, site):
        own = {name: content for (at, name), content in self.files.items() if at == site}
        others = [KnownModel(name, f"{name}.gguf") for at, name in self.files if at != site]
        jobs = [
            JobLocation(
                job_id,
                (f"{job.name}.gguf",),
                f"{job.name}.gguf" if job.owner == site else "",
                "ready",
                own=job.owner == site,
                mine=True,
                usable=True,
                gives_way=not job.is_held,
                fingerprint=Fingerprint(site if job.is_at_home and job.owner == site else "", job.content),
            )
            for job_id, job in self.jobs.items()
        ]
        return ModelIndex(
            served=[KnownModel(job.path, job.path) for job in jobs if job.own],
            held=[KnownModel(name, f"{name}.gguf") for name in own],
            remote=others,
            trusted=others,
            files={name: FoundModel(f"/{site}/{name}.gguf", 1) for name in own},
            fingerprints={f"/{site}/{name}.gguf": Fingerprint(site, content) for name, content in own.items()},
            announced=lambda name: self.contents(name.removesuffix(".gguf")),
            jobs=jobs,
            startable={f"{name}.gguf" for _, name in self.files},
        )

    def answer(self, index, typed):
        route = index.route(parse(typed))
        try:
            return self.jobs[choose(route).job].content if route.jobs else route.name
        except JobNotFound as refusal:
            assert sum(job.job in str(refusal) for job in route.jobs) > 1
            return TIE

    @rule(site=st.sampled_from(SITES[:2]), name=names, content=st.sampled_from("xyz"))
    def write(self, site, name, content):
        self.files[site, name] = content

    @rule(site=sites, name=names, is_held=st.booleans())
    def start(self, site, name, is_held):
        if content := self.files.get((site, name)) or min(self.contents(name), default=""):
            self.started += 1
            self.jobs[f"{self.started:012x}"] = Job(site, name, content, is_held, (site, name) in self.files)

    @precondition(lambda self: self.jobs)
    @rule(data=st.data(), successor=st.none() | sites)
    def end_or_move(self, data, successor):
        job_id = data.draw(st.sampled_from(list(self.jobs)))
        if successor is None:
            del self.jobs[job_id]
        else:
            self.jobs[job_id].owner, self.jobs[job_id].is_at_home = successor, False

    @invariant()
    def every_listed_name_leads_to_its_content_at_every_site(self):
        for site in SITES:
            index = self.index(site)
            for name in filter(self.contents, NAMES):
                case, contents = self.expected(site, name)
                right = TIE if len(contents) > 1 else min(contents, default=f"{name}.gguf")
                for typed in (name, f"{name}.gguf", f"{name.upper()}:latest"):
                    assert (self.answer(index, typed), index.resolve(typed)) == (right, f"{name}.gguf"), (site, typed)
                self.reached[TIE if right == TIE else case] += 1

    @invariant()
    def ids_keep_their_content_and_a_path_means_no_other_file(self):
        index = self.index("nyc")
        for job_id, job in self.jobs.items():
            assert self.answer(index, job_id) == job.content
            with pytest.raises(JobNotFound):
                index.route(parse(f"/nyc/{job.name}.gguf"))


def test_names_lead_where_the_reference_says():
    reached = Counter()
    options = settings(max_examples=40, stateful_step_count=25, deadline=None, database=None)
    run_state_machine_as_test(seed(1)(lambda: Mesh(reached)), settings=options)
    cases = {"present", "submitted", "twin", "outdated", "load", "elsewhere", "outdated elsewhere", TIE}
    assert reached.keys() == cases, reached


def test_a_copy_counts_until_a_trusted_site_has_other_content_under_its_name():
    copy, own = RemoteModel("fra", "m", b"old", is_copy=True), RemoteModel("ams", "m", b"new", fingerprint="f")
    assert originals([copy, own], lambda site: True) == [own]
    assert originals([copy, own], lambda site: site == "fra") == [copy, own]


def with_protected(*others, **fields):
    """An index with a protected job of notes.gguf. A copy of that file is here, and a twin at another site."""
    job = JobLocation("1", ("notes.gguf",), "notes.gguf", "ready", True, True, True, is_protected=True)
    return ModelIndex(
        held=[KnownModel(name, f"{name}.gguf") for name in ("notes", "copy")],
        trusted=[KnownModel("twin", "twin.gguf")],
        files={name: FoundModel(f"/store/{name}.gguf", 1) for name in ("notes", "copy")},
        fingerprints={f"/store/{name}.gguf": Fingerprint(name, "same") for name in ("notes", "copy", "unlisted")},
        announced=lambda name: {"same"} if name.startswith("twin") else set(),
        jobs=[*others, job._replace(fingerprint=Fingerprint("notes", "same"), **fields)],
        startable=["notes.gguf", "copy.gguf", "twin.gguf"],
    )


@pytest.mark.parametrize("mine", [True, False])
@pytest.mark.parametrize("name", ["notes", "copy", "twin", "/store/notes.gguf", "/store/unlisted.gguf"])
def test_every_name_of_a_protected_jobs_content_leads_to_it_or_to_its_failure(name, mine):
    assert [job.job for job in with_protected(mine=mine).route(parse(name)).jobs] == ["1"]
    with pytest.raises(JobFailed, match=r"`mesh stop 1`; it has failed: no room"):
        with_protected(mine=mine, state="failed", error=JobFailed("no room")).route(parse(name))


@pytest.mark.parametrize("name", ["notes", "copy"])
def test_a_users_protected_job_precedes_one_without_protection(name):
    other = JobLocation("2", (f"{name}.gguf",), f"{name}.gguf", "ready", True, True, True, gives_way=True)
    other = other._replace(fingerprint=Fingerprint(name, "same"))
    assert choose(with_protected(other, state="recovering").route(parse(name))).job == "1"
    with pytest.raises(JobFailed):
        with_protected(other, state="failed", error=JobFailed("no room")).route(parse(name))


def test_a_protected_job_keeps_nobody_who_may_not_use_it_from_their_own_file():
    assert with_protected(mine=False, usable=False).route(parse("copy")) == ("copy.gguf", ())


def test_an_alias_precedes_a_job_of_a_like_name_and_keeps_its_path():
    job = JobLocation("1", ("m.gguf",), "m.gguf", "ready", True, True, True, fingerprint=Fingerprint("a", "a"))
    index = ModelIndex(
        {"m": "/other/m.gguf"},
        held=[KnownModel("m", "m.gguf")],
        files={"m": FoundModel("/store/m.gguf", 1)},
        fingerprints={"/store/m.gguf": job.fingerprint, "/other/m.gguf": Fingerprint("b", "b")},
        jobs=[job],
        startable=["m.gguf"],
    )
    assert (index.route(parse("m")), index.resolve("m")) == (("m", ()), "/other/m.gguf")
    assert index.route(parse("m.gguf")).jobs == [job] and index.resolve("m.gguf") == "m.gguf"


@pytest.mark.parametrize(
    ("typed", "model"),
    [
        ("hf.co/a/m:Q4_0", "a-m:Q4_0"),
        ("a/m:latest", "a-m"),
        ("a/m:Q4_0", "a/m:Q4_0"),
        ("a/m", "a/m"),
        ("hf.co/a/m", "a/m"),
        ("hf.co/a/m:Q8_0", "a/m:Q8_0"),
    ],
)
def test_another_sites_ollama_name_stands_in_for_no_hub_id_and_no_model_that_is_here(typed, model):
    names = {"a-m:Q4_0": ["hf.co/a/m:Q4_0", "a/m:Q4_0"], "a-m": ["a/m"], "a-m:Q8_0": ["hf.co/a/m:Q8_0"]}
    trusted, held = [KnownModel(name, name) for name in names], [KnownModel("a/m:Q8_0", "a/m:Q8_0")]
    assert ModelIndex(held=held, trusted=trusted, ollama_names=names).resolve(typed) == model


def test_a_checkpoint_has_the_fingerprint_of_its_settings_and_weights(tmp_path):
    for folder, weights in (("one", "a"), ("copy", "a"), ("tuned", "b")):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "config.json").write_text("{}")
        (tmp_path / folder / "model.safetensors").write_text(weights)
    one, copy, tuned = (fingerprint(tmp_path / folder) for folder in ("one", "copy", "tuned"))
    assert one.sampled == copy.sampled != tuned.sampled and one != copy and fingerprint(tmp_path) == UNKNOWN


@pytest.mark.parametrize(
    ("is_held", "may_load", "answers"), [(False, True, False), (True, True, True), (False, False, True)]
)
def test_a_job_with_a_replaced_companion_answers_only_where_no_request_replaces_it(is_held, may_load, answers):
    job = JobLocation("1111", ("lora.gguf",), "", "ready", False, True, True, gives_way=not is_held, is_outdated=True)
    index = ModelIndex(jobs=[job], startable=["lora.gguf"] * may_load)
    assert bool(index.route(parse("lora")).jobs) == answers
    assert index.route(parse("1111")).jobs == [job]
