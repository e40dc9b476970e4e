"""A file that its home does not share serves its own job, and nothing else: on peers with identities and own disks."""

import contextlib
import json
import shutil

import httpx
import pytest

import mesh
from mesh.cli import main
from simulations.processes import SiteSpec
from tests.support.e2e.fleets import ON_GGML, SPEED
from tests.support.e2e.friends import WAIT_S, Friends, until

CATALOG_NAME = "llama3.3:70b"


class Homes:
    """The commands and the HTTP API of each home, as its own account uses them."""

    def __init__(self, fleet, capsys):
        self.fleet, self._capsys = fleet, capsys

    def run(self, site, *words):
        code = main([*words, "--peer", self.fleet.address(site)])
        return code, "".join(self._capsys.readouterr())

    def read(self, site, *words):
        assert main([*words, "--json", "--peer", self.fleet.address(site)]) == 0
        return json.loads(self._capsys.readouterr().out)

    def wait_until_met(self):
        sites = list(filter(self.fleet.alive, self.fleet.sites))
        until(lambda: all(self.run(site, "status", "--json")[1].count('"alive"') == len(sites) for site in sites))

    def chat(self, site, model):
        body = {"model": model, "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 4, "temperature": 0}
        return httpx.post(f"http://{self.fleet.http_address(site)}/v1/chat/completions", json=body, timeout=WAIT_S)

    def answer(self, site):
        reply = self.chat(site, "diary")
        return reply.is_success and reply.json()["choices"][0]["message"]

    def listings(self, site):
        """All that a site says about models, but not about jobs."""
        with mesh.connect(self.fleet.address(site)) as client:
            status = client.status()
            texts = [json.dumps(each) for each in (client.models(), status["models"], status["holdings"])]
        return " ".join([*texts, self.run(site, "topology", "--json")[1]])

    def offers(self, site):
        """The models that a site's HTTP API has, also those of jobs."""
        paths = ("v1/models", "api/tags")
        return " ".join(httpx.get(f"http://{self.fleet.http_address(site)}/{path}").text for path in paths)

    def cached_bytes(self, site):
        with mesh.connect(self.fleet.address(site)) as client:
            return client.models()["sites"][0]["cache"].get("used_bytes", 0)

    def root(self, site):
        (root,) = {row["root"] for row in self.read(site, "status")["models"] if row["name"] == "diary"}
        assert root
        return root

    def check_kept_from(self, site, file, root):
        until(lambda: "diary" not in self.listings(site) + self.offers(site))
        assert self.chat(site, "diary").status_code == 404
        for name in ("diary", "diary.gguf", f"root:{root}"):
            assert self.run(site, "run", name, "Hi", "--max-tokens", "1")[0] == mesh.ModelError.exit_code, name
        assert self.run(site, "submit", str(file.with_name("other.gguf")), "-c", f"draft=root:{root}")[0]


@contextlib.contextmanager
def homes(capsys, *names):
    sites = [SiteSpec(name, (f"cpu,threads=1,memory=1GiB,{SPEED}",)) for name in names]
    with Friends(sites, http=True, own_disks=True, settings={"probes": False, "restart_wait_s": 5}) as fleet:
        (found := Homes(fleet, capsys)).wait_until_met()
        yield found


@pytest.fixture
def diary(exact_gguf, tmp_path):
    shutil.copy(exact_gguf, tmp_path / "other.gguf")
    with (tmp_path / "other.gguf").open("ab") as other:
        other.write(bytes(32))
    return shutil.copy(exact_gguf, tmp_path / "diary.gguf")


def test_a_file_goes_only_to_the_sites_of_its_job_and_takes_no_name_of_the_catalog(diary, capsys):
    with homes(capsys, "hub", "kim") as at, mesh.connect(at.fleet.address("kim")) as kim:
        snapshot = at.fleet.data_dir("kim").with_suffix(".disk") / "hub/models--kim--diary/snapshots/c0ffee"
        snapshot.mkdir(parents=True)
        shutil.copy(diary, snapshot / "diary-F32.gguf")
        assert "kim/diary" in at.listings("kim")

        alone = kim.submit(str(diary), constraints={"sites": ["kim"], **ON_GGML}, users=["local@kim"])
        alone.wait(WAIT_S)
        until(lambda: "ready" in at.run("hub", "ps", "--all")[1])
        assert at.run("hub", "run", "diary", "Hi")[0] and at.chat("hub", "diary").status_code == 403
        assert "diary" not in at.listings("hub") + at.offers("hub") and not at.cached_bytes("hub")
        expected = at.answer("kim")
        alone.cancel()
        assert at.chat("kim", "diary.gguf").status_code == 404, "a tool that asks on must not load it for everybody"

        split = kim.submit(str(diary), "pipeline", {"stages": 2, **ON_GGML}, name=CATALOG_NAME)
        split.wait(WAIT_S)
        until(lambda: "ready" in at.run("hub", "ps")[1])
        assert expected and at.cached_bytes("hub") and at.answer("hub") == expected
        assert at.run("hub", "run", "diary.gguf", "Hi", "--max-tokens", "1")[0] == 0
        assert f"`mesh run {split.id}`" in at.run("hub", "submit", "diary")[1]
        assert [at.chat(site, CATALOG_NAME).status_code for site in ("kim", "hub")] == [200, 404]
        assert at.run("hub", "run", CATALOG_NAME, "Hi")[0] and CATALOG_NAME not in at.offers("hub")
        root = at.root("kim")
        split.cancel()
        at.check_kept_from("hub", diary, root)


@pytest.mark.long
def test_a_model_only_for_you_stays_so_at_the_site_that_takes_it_over(diary, capsys):
    with homes(capsys, "hub", "kim") as at:
        with mesh.connect(at.fleet.address("kim")) as kim:
            job = kim.submit(str(diary), "pipeline", {"stages": 2, **ON_GGML}, users=["local@kim"]).wait(WAIT_S)
            expected = at.answer("kim")
            until(lambda: job.refresh().successors)
        at.fleet.leave("kim")
        at.fleet.start("kim")
        at.wait_until_met()
        until(lambda: expected and at.answer("kim") == expected)
        assert at.read("hub", "ps")["jobs"][0]["owner"] == "hub"
        assert at.chat("hub", job.id).status_code == 403 and "diary" not in at.offers("hub")
        assert at.run("hub", "run", "diary", "Hi", "--max-tokens", "1")[0] == mesh.NotAllowed.exit_code
        assert at.run("hub", "stop", job.id)[0] == 0


@pytest.mark.long
def test_a_job_of_a_private_file_outlasts_restarts_and_the_loss_of_its_home(diary, capsys):
    with homes(capsys, "hub", "kim", "lee") as at:
        fleet = at.fleet

        def answers(site):
            return expected and at.answer(site) == expected

        def restart():
            sites = list(filter(fleet.alive, fleet.sites))
            for act in (fleet.kill, fleet.start):
                for site in sites:
                    act(site)
            at.wait_until_met()

        with mesh.connect(fleet.address("kim")) as kim:
            constraints = {"stages": 2, "spare_weights": True, **ON_GGML}
            job = kim.submit(str(diary), "pipeline", constraints)
            job.wait(WAIT_S)
        expected = at.answer("kim")
        assert at.run("kim", "verify", job.id)[0] == 0  # other sites fetch each stage's layers
        root = at.root("kim")
        restart()
        until(lambda: all(map(answers, fleet.sites)))
        until(lambda: at.cached_bytes("hub") + at.cached_bytes("lee") > diary.stat().st_size)
        until(lambda: len(at.read("hub", "ps")["jobs"][0]["successors"]) == 2)
        until(lambda: "copying" not in at.run("kim", "ps")[1])
        fleet.kill("kim")
        until(lambda: answers("hub") and answers("lee"))
        restart()
        until(lambda: answers("hub") and answers("lee"))
        fleet.start("kim")
        at.wait_until_met()
        until(lambda: answers("kim"))
        assert at.run("kim", "stop", job.id)[0] == 0
        for site in ("hub", "lee"):
            at.check_kept_from(site, diary, root)
        restart()
        at.check_kept_from("hub", diary, root)
