"""Which jobs answer for the name of a file that the site has."""

import pytest

from mesh.names.entries import JobLocation
from mesh.names.fingerprint import UNKNOWN, Fingerprint
from mesh.names.folders import FoundModel
from mesh.names.reference import parse
from mesh.names.rules import ModelIndex

NOW, OTHER = Fingerprint("inode", "bytes"), Fingerprint("other inode", "other bytes")
FILE = FoundModel("/models/m.gguf", 1)


def serving(name, jobs):
    index = ModelIndex(files={"m": FILE}, fingerprints={FILE.path: NOW}, jobs=jobs, startable=["m.gguf"])
    return index.route(parse(name)).jobs


def job(path, fingerprint, name="m.gguf", **more):
    return JobLocation("id", (name,), path, "ready", bool(path), True, True, fingerprint=fingerprint, **more)


JOBS = {
    "namesake": job("/elsewhere/m.gguf", OTHER),
    "current": job("m.gguf", NOW),
    "submitted before": job("/models/m.gguf", OTHER),
    "loaded before": job("m.gguf", OTHER, gives_way=True),
    "twin": job("twin", NOW, "twin", gives_way=True),
    "submitted twin": job("twin", NOW, "twin"),
    "remote copy": job("", Fingerprint(sampled="bytes")),
    "remote namesake": job("", Fingerprint(sampled="other bytes")),
    "of 0.3": job("", UNKNOWN),
}


@pytest.mark.parametrize(
    ("running", "expected"),
    [
        (list(JOBS), ["namesake"]),
        (list(JOBS)[1:], ["current", "remote copy", "of 0.3"]),
        (["submitted before", "twin"], ["submitted before"]),
        (["loaded before", "twin"], ["twin"]),
        (["loaded before", "submitted twin", "remote namesake"], []),
    ],
)
def test_a_name_leads_to_the_jobs_of_its_first_rule(running, expected):
    jobs = [JOBS[name]._replace(job=name) for name in running]
    assert [each.job for each in serving("m", jobs)] == expected


def test_a_path_leads_only_to_its_content():
    jobs = [each._replace(job=name) for name, each in JOBS.items()]
    found = serving(FILE.path, jobs)
    assert [each.job for each in found] == ["current", "twin", "submitted twin", "remote copy"]
