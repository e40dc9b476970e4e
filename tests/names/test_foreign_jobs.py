"""Which names a job takes at a site where it was not submitted."""

import pytest

from mesh.errors import JobNotFound
from mesh.names.entries import JobLocation
from mesh.names.fingerprint import Fingerprint
from mesh.names.folders import FoundModel
from mesh.names.reference import parse
from mesh.names.rules import ModelIndex, is_called

LLAMA = "meta-llama/Llama-3.3-70B-Instruct"
PUBLIC = [
    *("llama3.3:70b", "Llama-3.3-70B", "llama3.3:70b:latest", "LLAMA3.3:70B-q4_K_M", "Llama-3.3-70B-Instruct"),
    *(LLAMA, LLAMA.lower(), "bartowski/Llama-3.3-70B-Instruct-GGUF:Q4_K_M", "somebody/else"),
]
HERE = {
    "aliases": {"chat": "smollm2:135m"},
    "literal": {"keeper"},
    "files": {"gull": FoundModel("/store/gull.gguf", 1)},
    "fingerprints": {"/store/gull.gguf": Fingerprint("gull", "gull")},
}


def job(*names, **more):
    found = JobLocation("0123456789ab", names, "", "ready", own=False, mine=False, usable=True, is_foreign=True)
    return found._replace(**{"fingerprint": Fingerprint(sampled="toy"), "billions": 0.001} | more)


def answers(served, name):
    try:
        return served in ModelIndex(jobs=[served], **HERE).route(parse(name)).jobs
    except JobNotFound:
        return False


@pytest.mark.parametrize("own", [False, True], ids=["at its owner's neighbour", "at a successor"])
@pytest.mark.parametrize("name", [*PUBLIC, "chat", "Chat:latest", "keeper", "gull"])
def test_a_job_takes_a_name_that_means_something_only_where_it_was_submitted(name, own):
    named = [job(name, "toy.gguf", own=own), job("toy.gguf", adapters=(name,), own=own)]
    if name in PUBLIC or name == "chat":
        named += [job(each, own=own) for each in (name, f"{name}.gguf", f"kim/{name}") if "/" not in name]
    for served in named:
        assert not answers(served, name), served
        assert answers(served, served.job)
    assert answers(named[0]._replace(is_foreign=False), name)
    assert answers(named[0], "toy") and (name not in PUBLIC or not is_called(named[0], name))


@pytest.mark.parametrize(
    ("served", "name"),
    [
        (job("gpt-4o", "toy.gguf"), "gpt-4o"),
        (job("toy.gguf", adapters=("pirate",)), "pirate"),
        (job(LLAMA), "llama3.3:70b"),
        (job(LLAMA), LLAMA.lower()),
        (job("HuggingFaceTB/SmolLM2-135M-Instruct"), "chat"),
        (job("llama3.3:70b", is_shared=True), "llama3.3:70b"),
        (job("llama3.3:70b.gguf"), "llama3.3:70b.gguf"),
        (job("Llama-3.3-70B-Instruct-Q4_K_M.gguf", billions=70.6), "Llama-3.3-70B-Instruct-Q4_K_M"),
    ],
)
def test_a_job_keeps_its_other_names_and_those_of_its_own_model_at_every_site(served, name):
    assert answers(served, name)
