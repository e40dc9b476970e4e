"""A service changes on three real peers with identities, while OpenAI's own client asks at every site."""

import json
import threading
from itertools import groupby

import httpx
import openai
import pytest

import mesh
from mesh.cli import main
from mesh.client.admin import Admin
from simulations.processes import SiteSpec, wait_converged
from tests.support.e2e.friends import WAIT_S, Friends, until
from tests.support.worker.tiny_files import one_letter

pytestmark = pytest.mark.e2e

SITES = ("hub", "kim", "ada")
TOKENS = 48
CHAT = [{"role": "user", "content": "hello"}]
REQUEST = {"model": "prod", "messages": CHAT, "max_tokens": TOKENS, "stream": True, "temperature": 0}


class Askers:
    """A client without retries at each site. `answers` has, by site, the letter and revision or the error of each."""

    def __init__(self, fleet, sites):
        self.answers = {site: [] for site in sites}
        self._is_over = threading.Event()
        self._threads = [threading.Thread(target=self._ask, args=(fleet, site)) for site in sites]

    def __enter__(self):
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *error):
        self._is_over.set()
        for thread in self._threads:
            thread.join()

    def _ask(self, fleet, site):
        url = f"http://{fleet.http_address(site)}/v1"
        with openai.OpenAI(base_url=url, api_key="none", max_retries=0, timeout=WAIT_S) as client:
            while not self._is_over.wait(0.1):
                try:
                    chunks = list(client.chat.completions.create(**REQUEST))
                    text = "".join(chunk.choices[0].delta.content or "" for chunk in chunks)
                    (revision,) = {chunk.system_fingerprint for chunk in chunks}
                    self.answers[site].append((text[0], revision) if text == text[0] * TOKENS else text)
                except Exception as error:
                    self.answers[site].append(repr(error))

    def reach(self, letter, number):
        """Wait until every site has given this answer."""

        def have_answered():
            assert not [each for own in self.answers.values() for each in own if isinstance(each, str)]
            return all((letter, f"prod@{number}") in own for own in self.answers.values())

        until(have_answered)

    def saw_only(self, *answers):
        """Whether each site has given these answers and no other, and has never gone back to one."""
        expected = [(letter, f"prod@{number}") for letter, number in answers]
        runs = {site: [answer for answer, _ in groupby(own)] for site, own in self.answers.items()}
        assert runs == dict.fromkeys(runs, expected)
        return True


@pytest.fixture(name="cluster", scope="module")
def _cluster():
    sites = [SiteSpec(name, ("cpu,threads=1,memory=256MiB,flops=50e9,bandwidth=10e9",)) for name in SITES]
    with Friends(sites, http=True, settings={"download_drafts": False, "probes": False}) as fleet:
        yield fleet


@pytest.fixture(name="fleet")
def _fleet(cluster):
    for site in SITES:
        if not cluster.alive(site):
            cluster.start(site)
    for site in SITES:
        wait_converged(cluster, site, WAIT_S)
    yield cluster
    for site in filter(cluster.alive, SITES):
        with mesh.connect(cluster.address(site)) as client:
            for job in client.jobs():
                if job.owner == site and job.failure is None:
                    client.job(job.id).cancel()
    for site in filter(cluster.alive, SITES):
        with mesh.connect(cluster.address(site)) as client:
            until(lambda: not live(client))


def live(client):
    return [job for job in client.jobs() if job.failure is None]


def known_everywhere(fleet):
    for site in SITES:
        with mesh.connect(fleet.address(site)) as client:
            until(lambda: client.lookup("prod").serving)


def test_clients_see_no_error_through_every_kind_of_update(fleet, tmp_path, capsys):
    first, second = one_letter(tmp_path / "v1" / "chat.gguf", "a"), one_letter(tmp_path / "v2" / "chat.gguf", "b")
    (broken := tmp_path / "broken.gguf").write_bytes(second.read_bytes()[:-4000])

    def run(*words):
        status = main([*map(str, words), "--peer", fleet.address("hub")])
        return status, "".join(capsys.readouterr())

    def submit(model, *constraints):
        return run("submit", model, "--name", "prod", *(f"-c{each}" for each in constraints))

    assert submit(first, "context=512")[0] == 0
    known_everywhere(fleet)
    with mesh.connect(fleet.address("kim")) as kim, Askers(fleet, SITES) as askers:
        handle = kim.job("prod")
        first_id = handle.id
        askers.reach("a", 1)
        assert (
            "revision 2 changes the running job (replicas: default -> 2)"
            in submit(first, "context=512", "replicas=2")[1]
        )
        askers.reach("a", 2)
        assert submit(first, "context=2048", "replicas=2")[0] == 0
        assert (handle.refresh().id, handle.plan.context, len(handle.last.rings)) == (first_id, 2048, 2)
        askers.reach("a", 3)
        assert "prod serves revision 4" in submit(second, "context=2048", "replicas=2")[1]
        askers.reach("b", 4)
        assert handle.generate("hello", max_tokens=3).text == "bbb"
        status, said = submit(broken, "context=2048", "replicas=2")
        assert status == mesh.ModelError.exit_code and "broken.gguf" in said
        assert "unchanged, at revision 4" in submit(second, "context=2048", "replicas=2")[1]
        with pytest.raises(mesh.NotAllowed, match="the name prod is taken"):
            kim.submit(second, name="prod")
        assert run("rollback", "prod")[0] == 0
        askers.reach("a", 5)
        until(lambda: len(live(kim)) == 1)
        assert handle.refresh().id != first_id and handle.revision == 5
        assert "serves revision 4" in [event["text"] for event in kim.events()]
    assert askers.saw_only(("a", 1), ("a", 2), ("a", 3), ("b", 4), ("a", 5))
    assert "prod@5" in run("ps")[1]
    metrics = httpx.get(f"http://{fleet.http_address('kim')}/metrics").text
    assert 'model_name="prod"' in metrics and 'model_name="chat' not in metrics


def test_weights_that_replace_their_file_are_an_update_and_cannot_be_rolled_back(fleet, tmp_path):
    path = one_letter(tmp_path / "chat.gguf", "a")
    with mesh.connect(fleet.address("hub")) as hub:
        job = hub.submit(path, name="prod").wait(WAIT_S)
        one_letter(tmp_path / "new.gguf", "b").rename(path)
        assert hub.submit(path, name="prod").wait(WAIT_S).revision == 2
        assert job.generate("hello", max_tokens=3).text == "bbb"
        with pytest.raises(mesh.ModelError, match="the weights of the revision before are gone"):
            hub.rollback("prod")


def test_requests_wait_through_an_accepted_pause_and_through_a_narrower_privacy(fleet, tmp_path):
    first, second = one_letter(tmp_path / "v1.gguf", "a"), one_letter(tmp_path / "v2.gguf", "b")
    filling = {"sites": ["hub"], "context": 8192, "concurrency": 1, "kv_cache": "float16"}
    with mesh.connect(fleet.address("hub")) as hub:
        while sum(hub.plan(first, constraints=filling).needed_bytes.values()) < 140 << 20:  # of 256 MiB
            filling["concurrency"] += 1
        hub.submit(first, constraints=filling, name="prod").wait(WAIT_S)
        known_everywhere(fleet)
        with Askers(fleet, SITES) as askers:
            askers.reach("a", 1)
            with pytest.raises(mesh.PlanError, match=r"would pause it for about .* --accept-pause"):
                hub.submit(second, constraints=filling, name="prod")
            job = hub.submit(second, constraints=filling, name="prod", accept_pause=True).wait(WAIT_S)
            askers.reach("b", 2)
            assert hub.submit(second, constraints=filling | {"private": True}, name="prod").wait(WAIT_S).id == job.id
            askers.reach("b", 3)
    assert askers.saw_only(("a", 1), ("b", 2), ("b", 3))


def test_a_user_updates_at_any_site_and_a_copy_of_the_file_changes_nothing(fleet, tmp_path):
    with Admin(fleet.address("hub")) as admin:
        token = admin.create_token("root", "administer", 3600)
    first, copy = one_letter(tmp_path / "v1.gguf", "a"), one_letter(tmp_path / "copy.gguf", "a")
    with mesh.connect(fleet.address("hub"), token=token) as hub, mesh.connect(fleet.address("kim"), token=token) as kim:
        job = hub.submit(first, name="prod").wait(WAIT_S)
        known_everywhere(fleet)
        assert kim.submit(copy, name="prod").update["action"] == "unchanged"
        assert kim.submit("prod", constraints={"replicas": 2}, name="prod").wait(WAIT_S).id == job.id
        later = kim.submit(one_letter(tmp_path / "v2.gguf", "b"), name="prod").wait(WAIT_S)
        assert (later.owner, later.revision) == ("kim", 3)
        until(lambda: job.generate("hello", max_tokens=3).text == "bbb")


def test_apply_makes_the_mesh_match_a_file_and_removes_only_if_asked(fleet, tmp_path, capsys):
    one_letter(tmp_path / "v1.gguf", "a"), one_letter(tmp_path / "v2.gguf", "b")

    def apply(entries, *flags):
        text = "".join(f'[[serve]]\nname = "{name}"\nmodel = "{model}"\n' for name, model in entries.items())
        (tmp_path / "services.toml").write_text(text)
        status = main(["apply", str(tmp_path / "services.toml"), *flags, "--json", "--peer", fleet.address("hub")])
        found = json.loads(capsys.readouterr().out)["services"]
        return status, {each["name"]: each["action"] for each in found}

    with mesh.connect(fleet.address("hub")) as hub:

        def served():
            return {name: job.model for job in live(hub) for name in job.names}

        both = {"prod": "v1.gguf", "test": "v2.gguf"}
        assert apply(both, "--dry-run") == (0, {"prod": "create", "test": "create"}) and not served()
        assert apply(both) == (0, {"prod": "create", "test": "create"})
        assert apply(both) == (0, {"prod": "unchanged", "test": "unchanged"})
        assert apply({"prod": "v2.gguf"}, "--dry-run", "--prune") == (0, {"prod": "beside", "test": "remove"})
        assert apply({"prod": "./gone.gguf"}, "--prune") == (mesh.ModelError.exit_code, {"prod": "fail"})
        assert served() == both
        assert apply({"prod": "v2.gguf"}) == (0, {"prod": "beside"})
        assert served() == {"prod": "v2.gguf", "test": "v2.gguf"}
        assert apply({"prod": "v2.gguf"}, "--prune") == (0, {"prod": "unchanged", "test": "remove"})
        assert served() == {"prod": "v2.gguf"}
        assert apply({"renamed": "v2.gguf"}, "--prune") == (0, {"renamed": "create", "prod": "remove"})
        assert served() == {"renamed": "v2.gguf"}


def test_clients_see_no_error_if_the_owner_is_killed_in_mid_update(fleet, tmp_path):
    first, second = one_letter(tmp_path / "v1.gguf", "a"), one_letter(tmp_path / "v2.gguf", "b")
    with mesh.connect(fleet.address("hub")) as hub, mesh.connect(fleet.address("kim")) as kim:
        job = hub.submit(first, constraints={"replicas": 2}, name="prod").wait(WAIT_S)
        until(lambda: len(job.refresh().successors) == 2)
        known_everywhere(fleet)
        with Askers(fleet, ("kim", "ada")) as askers:
            askers.reach("a", 1)
            update = hub.submit(second, constraints={"replicas": 2}, name="prod")
            for status in update.watch(WAIT_S):
                if status.successors:
                    break
            fleet.kill("hub")
            until(lambda: [(each.state, each.revisions[0]["standing"]) for each in live(kim)] == [("ready", "current")])
            (left,) = live(kim)
            answers = [("a", 1), ("b", 2)][: left.revision]
            askers.reach(*answers[-1])
    assert askers.saw_only(*answers)
