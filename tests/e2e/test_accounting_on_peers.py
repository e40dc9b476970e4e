"""Each request is counted, logged and booked once: at the peer that was asked, and not at the job's owner."""

import json
import shlex
from collections import Counter
from contextlib import suppress
from itertools import islice

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

import mesh
from mesh.cli import main
from mesh.client.admin import Admin
from tests.support import vulkan
from tests.support.e2e.fleets import NO_PROBES, site
from tests.support.e2e.friends import WAIT_S, Friends, until, until_answer

pytestmark = pytest.mark.long
MODEL = "tern.F32.gguf"


def test_answers_refusals_hang_ups_and_cancellations_count_once_at_their_entry(tmp_path, capsys):
    def samples(name):
        text = httpx.get(f"http://{fleet.http_address(name)}/metrics").text
        return [sample for family in text_string_to_metric_families(text) for sample in family.samples]

    def total(metric, name="entry"):
        return sum(each.value for each in samples(name) if each.name == f"isthmus_{metric}")

    def outcomes():
        found = (each for each in samples("entry") if each.name == "isthmus_requests_total")
        return {tuple(each.labels[key] for key in ("model_name", "outcome", "cause")): each.value for each in found}

    def asking(prompt, **more):
        body = {"model": MODEL, "prompt": prompt, "max_tokens": 4, "ignore_eos": True, **more}
        return web.stream("POST", "/v1/completions", json=body, headers={"x-request-id": prompt[:3]})

    def ask(prompt, **more):
        with asking(prompt, **more) as answer:
            answer.read()
        assert answer.headers["x-request-id"] == prompt[:3]
        return answer

    def have_met():
        with suppress(mesh.MeshError), mesh.connect(fleet.address("owner")) as client:
            return len(client.topology().links) == 2

    vulkan.write_model(tmp_path / MODEL)
    sites = [site("owner", memory="140MiB"), site("entry", memory="140MiB")]
    with Friends(sites, http=True, settings={**NO_PROBES, "download_drafts": False}) as fleet:
        until(have_met)
        with (
            mesh.connect(fleet.address("owner"), token=fleet.token) as owner,
            mesh.connect(fleet.address("entry"), token=fleet.token) as entry,
            httpx.Client(base_url=f"http://{fleet.http_address('entry')}", timeout=WAIT_S) as web,
        ):
            job = owner.submit(tmp_path / MODEL, constraints={"context": 2048})
            job.grant("local@entry")
            job.wait(WAIT_S)
            until(lambda: MODEL in web.get("/v1/models").text)

            usage = ask("1" * 200, n=4).json()["usage"]
            assert (usage["prompt_tokens"], usage["prompt_tokens_details"]["cached_tokens"]) == (200, 0)
            assert len(entry.job(job.id).generate("2" * 10, max_tokens=4, ignore_eos=True).token_ids) == 4
            assert ask("404", model="nobody").status_code == 404 and ask("3" * 3000).status_code == 400
            with Admin(fleet.address("owner"), token=fleet.token) as admin:
                token = admin.create_token("olga", "observe")
            with mesh.connect(fleet.address("entry"), token=token) as observer, pytest.raises(mesh.NotAllowed):
                observer.job(job.id).generate("1")
            with asking("4" * 30, max_tokens=2000, stream=True) as answer:
                list(islice(answer.iter_lines(), 5))  # the opening event and the first token
            with asking("5" * 5, max_tokens=2000, stream=True) as answer:
                lines = answer.iter_lines()
                next(lines)
                job.cancel()
                assert "job-cancelled" in "".join(lines)

            expected = {
                (MODEL, "answered", "length"): 2,
                ("", "refused", "job-not-found"): 1,
                (MODEL, "refused", "context_length_exceeded"): 1,
                ("", "refused", "not-allowed"): 1,
                (MODEL, "abandoned", "hang-up"): 1,
                (MODEL, "failed", "job-cancelled"): 1,
            }
            until_answer(expected, outcomes)
            assert total("prompt_tokens_total") == 245 and total("prefix_cache_hits_total") == 0
            assert total("request_success_total") == total("e2e_request_latency_seconds_count") == 2
            assert total("requests_total", "owner") == total("generation_tokens_total", "owner") == 0

            texts = [each["text"] for each in entry.logs(100) if each["from"] == "mesh.requests"]
            logged = [dict(field.split("=", 1) for field in shlex.split(text)[1:]) for text in texts]
            assert Counter(each["cause"] for each in logged) == {cause: n for (*_, cause), n in expected.items()}
            assert [logged[0][key] for key in ("id", "job", "prompt_tokens", "tokens")] == ["111", job.id, "200", "16"]
            assert [each["user"] for each in logged if each["cause"] == "not-allowed"] == ["olga"]
            capsys.readouterr()
            assert main(["usage", "--json", "--peer", fleet.address("entry")]) == 0
            users = json.loads(capsys.readouterr().out)["users"]
            assert [sum(row[key] for row in users) for key in ("requests", "prompt_tokens")] == [4, 245]
