"""Users of one cluster are apart from each other, and no member can be one of them."""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest

import mesh
from mesh.client.admin import Admin
from mesh.errors import IdentityError, JobNotFound, NotAllowed, PeerUnreachable, QuotaExceeded
from mesh.identity.authority.authority import Authority
from mesh.identity.certificate import tls_name
from mesh.identity.invitation import Invitation
from mesh.identity.site import Joiner, SiteIdentity
from mesh.identity.users.access import Access, peer_proof, user_proof
from mesh.identity.users.quota import Quota
from mesh.rpc.channel import Connection
from mesh.rpc.credentials import Credentials, api_key
from mesh.wire.v1 import identity_pb2, identity_pb2_grpc, mesh_pb2
from simulations.processes import Fleet, SiteSpec
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, NO_PROBES, READY_TIMEOUT_S, device
from tests.support.e2e.small import eventually

ASKED = {"context": 256, "sites": ["ams"]}
PROMPT = list(range(3, 19))
ASK_S = 60.0


@pytest.fixture(name="cluster", scope="module")
def _cluster(tmp_path_factory, tiny_gguf):
    """Two sites, tokens by user, and a job of alice's at ams that is ready."""
    folder, now = tmp_path_factory.mktemp("users"), time.time()
    Authority.create_cluster(folder / "ams", "demo", "ams", now)
    authority = Authority.load(folder / "ams")
    joining = Joiner(folder / "fra", Invitation.parse(authority.invite(now, ["127.0.0.1:1"])), "fra")
    joining.finish(authority.redeem(joining.request, now), now)
    quota = Quota(jobs=1, requests=1, tokens_per_minute=100)
    tokens = {
        "alice": authority.create_token("alice", "submit", now),
        "bob": authority.create_token("bob", "submit", now),
        "carl": authority.create_token("carl", "submit", now, quota=quota),
        "dora": authority.create_token("dora", "execute", now),
        "eve": authority.create_token("eve", "observe", now),
        "finn": authority.create_token("finn", "submit", now, quota=Quota(requests=1)),
        "ops": authority.create_token("ops", "administer", now),
    }
    models = {"models": str(tiny_gguf.parent)}  # where users who are no administrators may name what there is
    sites = [
        SiteSpec(name, device(), settings={"data_dir": str(folder / name), "tasks": "on", **models})
        for name in ("ams", "fra")
    ]
    with Fleet(sites, settings=NO_PROBES, http=True) as fleet, contextlib.ExitStack() as open_:

        def client(user, site="ams"):
            return open_.enter_context(mesh.Mesh(fleet.address(site), token=tokens[user].text))

        def ready():
            fleet.check()
            with contextlib.suppress(PeerUnreachable):
                return all(len(client("ops", site).topology().sites) == len(sites) for site in fleet.sites)

        eventually(ready, CONVERGE_TIMEOUT_S, "a mesh of two sites")
        job = client("alice").submit(tiny_gguf, constraints=ASKED)
        job.wait(READY_TIMEOUT_S)
        yield SimpleNamespace(
            fleet=fleet, tokens=tokens, client=client, job=job, model=tiny_gguf,
            sites={name: SiteIdentity.load(folder / name, now) for name in ("ams", "fra")},
        )  # fmt: skip


@contextlib.contextmanager
def as_member(cluster, proof):
    """A connection to ams of somebody who shows `proof`, whatever that is."""
    anchor = cluster.sites["fra"].anchor
    connection = Connection(
        cluster.fleet.address("ams"), Credentials(anchor.pem, lambda: proof, tls_name("ams"), "ams")
    )
    try:
        yield connection
    finally:
        connection.close()


@contextlib.contextmanager
def suspended(processes):
    for process in processes:
        process.suspend()
    try:
        yield
    finally:
        for process in processes:
            process.resume()


def shown_to_fra(cluster, user):
    """What fra sees when the user calls it."""
    access = Access.parse(cluster.tokens[user].text)
    return user_proof(access.holder().prove(cluster.sites["fra"].certificate.fingerprint, time.time()))


def own_proof(cluster):
    """What fra, or whoever stole its key, shows to ams."""
    return peer_proof(cluster.sites["fra"].assertion(cluster.sites["ams"].certificate.fingerprint, time.time()))


def test_a_member_that_keeps_what_a_user_showed_to_it_is_not_that_user_elsewhere(cluster):
    shown = shown_to_fra(cluster, "ops")
    with as_member(cluster, shown) as thief, pytest.raises(IdentityError, match="of ops, made for another site"):
        thief.call(thief.stub.Status, mesh_pb2.StatusRequest(), "status", ASK_S)


def test_a_member_alone_gets_nothing_that_takes_a_user(cluster):
    job = cluster.job.id
    with as_member(cluster, own_proof(cluster)) as fra:
        for method, request in (
            ("Status", mesh_pb2.StatusRequest()),
            ("Submit", mesh_pb2.JobSpec(model=str(cluster.model))),
            ("Cancel", mesh_pb2.JobRef(job=job)),
            ("Grant", mesh_pb2.GrantRequest(job=job, users=["fra"])),
        ):
            with pytest.raises(NotAllowed, match=f"{method}.*fra is a site"):
                fra.call(getattr(fra.stub, method), request, method, ASK_S)
    assert cluster.job.status == "ready"


def test_with_a_users_proof_a_member_passes_on_what_is_about_jobs_and_no_more(cluster):
    behind = f"{own_proof(cluster)} {shown_to_fra(cluster, 'ops')}"
    with as_member(cluster, behind) as fra:
        # An administrator counts as one only where the call is direct: else fra could end everybody's jobs.
        with pytest.raises(NotAllowed, match="an administrator has to ask the job's own peer, not fra"):
            fra.call(fra.stub.Cancel, mesh_pb2.JobRef(job=cluster.job.id), "cancel", ASK_S)
        for method, request in (
            ("Submit", mesh_pb2.JobSpec(model=str(cluster.model))),
            ("Grant", mesh_pb2.GrantRequest(job=cluster.job.id, users=["kim"])),  # it would outlive the proof
        ):
            with pytest.raises(
                NotAllowed, match=f"{method} cannot be forwarded: ops has to call this peer directly, not fra"
            ):
                fra.call(getattr(fra.stub, method), request, method, ASK_S)
        identity = identity_pb2_grpc.IdentityStub(fra.transport)
        with pytest.raises(NotAllowed, match="CreateToken cannot be forwarded"):
            fra.call(identity.CreateToken, identity_pb2.CreateTokenRequest(name="x", role="administer"), "token", ASK_S)


@pytest.mark.parametrize("site", ["ams", "fra"])
def test_another_user_neither_uses_nor_ends_a_job_at_whichever_peer(cluster, site):
    theirs = cluster.client("bob", site).job(cluster.job.id)  # that there is one is no secret
    with pytest.raises(NotAllowed, match="is alice's: ask alice for `mesh grant"):
        theirs.generate(PROMPT, max_tokens=4)
    for unless_shared in (False, True):
        with pytest.raises(NotAllowed, match="ask alice or an administrator to end it"):
            theirs.cancel(unless_shared=unless_shared)
    assert cluster.job.status == "ready"


def test_who_may_use_a_job_does_so_at_whichever_peer_and_an_observer_only_sees_it(cluster):
    said = cluster.job.generate(PROMPT, max_tokens=8, ignore_eos=True).token_ids
    with pytest.raises(NotAllowed, match="ask alice or an administrator to grant it"):
        cluster.client("bob").job(cluster.job.id).grant("kim")
    with pytest.raises(NotAllowed, match="ask alice or an administrator to grant it"):
        cluster.client("bob", "fra").job(cluster.job.id).grant("kim")
    cluster.client("alice", "fra").job(cluster.job.id).grant("bob")
    cluster.client("ops", "fra").job(cluster.job.id).grant("lee")
    for user, site in (("alice", "fra"), ("bob", "ams"), ("bob", "fra"), ("ops", "ams")):
        theirs = cluster.client(user, site).job(cluster.job.id)
        assert theirs.generate(PROMPT, max_tokens=8, ignore_eos=True).token_ids == said
    eve = cluster.client("eve")
    (seen,) = [job for job in eve.jobs() if job.id == cluster.job.id]
    assert (seen.submitter, seen.state) == ("alice", "ready")
    with pytest.raises(NotAllowed, match="observe"):
        eve.job(cluster.job.id).generate(PROMPT, max_tokens=1)


@pytest.mark.filterwarnings("ignore:deprecated:DeprecationWarning")  # the client's word for plain completions
def test_an_api_key_opens_what_its_token_opens_at_one_peer(cluster):
    """With the official client: a key is made for the peer that is asked, which passes its requests on."""

    import openai

    def ask(user, site, at=None):
        key = api_key(cluster.tokens[user].text, cluster.fleet.address(site))
        with openai.OpenAI(base_url=f"http://{cluster.fleet.http_address(at or site)}/v1", api_key=key) as client:
            assert client.models.list().data
            return client.completions.create(model=cluster.job.id, prompt=PROMPT, max_tokens=4)

    for site in ("ams", "fra"):
        assert ask("alice", site).usage.completion_tokens == 4
        with pytest.raises(openai.PermissionDeniedError, match="is alice's: ask alice"):
            ask("carl", site)
    with pytest.raises(openai.PermissionDeniedError, match="'observe'"):
        ask("eve", "ams")
    with pytest.raises(openai.AuthenticationError, match="made for another site"):
        ask("alice", "ams", at="fra")


def test_who_may_only_observe_sees_every_job_on_the_page_of_any_peer(cluster):
    key = api_key(cluster.tokens["eve"].text, cluster.fleet.address("fra"))
    where = f"http://{cluster.fleet.http_address('fra')}/page/jobs/{cluster.job.id}"
    told = httpx.get(where, headers={"authorization": f"Bearer {key}"}, timeout=30)
    assert told.json()["plan"]["ring"] and str(cluster.model.parent) not in told.text
    assert httpx.get(where, headers={"x-forwarded-for": "192.0.2.1"}).status_code == 401


def test_the_page_starts_and_stops_models_with_the_rights_of_the_key(cluster):
    def call(user, method, path, model=None, site="ams"):
        key = {"authorization": f"Bearer {api_key(cluster.tokens[user].text, cluster.fleet.address(site))}"}
        where = f"http://{cluster.fleet.http_address(site)}/page/{path}"
        return httpx.request(method, where, json=model and {"model": model}, headers=key, timeout=ASK_S)

    for user in ("eve", "bob"):
        listed = call(user, "GET", "models")
        assert listed.json()["may_start"] == (user == "bob") and str(cluster.model.parent) not in listed.text
    assert "Submit needs 'submit'" in call("eve", "POST", "jobs", cluster.model.name).text
    assert "Cancel needs 'submit'" in call("eve", "DELETE", f"jobs/{cluster.job.id}").text
    for path in ("jobs", "plans"):
        outside = call("bob", "POST", path, str(cluster.fleet.data_dir("ams")))
        assert outside.status_code == 400 and "below this site's folder of models" in outside.text
    for site in ("ams", "fra"):
        assert "is alice's: ask alice" in call("bob", "DELETE", f"jobs/{cluster.job.id}", site=site).text
    without_key = httpx.post(f"http://{cluster.fleet.http_address('ams')}/page/jobs", headers={"via": "proxy"})
    assert without_key.status_code == 401


def test_where_models_lie_is_told_to_administrators_alone(cluster):
    folder = str(cluster.model.parent)
    (opened,) = {row["path"] for row in cluster.client("ops").status()["models"]}  # a folder with a link to the file
    assert (Path(opened) / "model.gguf").samefile(cluster.model)
    for user in ("eve", "bob"):
        client = cluster.client(user)
        told = [client.status(), *client.jobs(), client.topology().to_dict()]
        assert cluster.model.name in str(told) and folder not in str(told) and opened not in str(told)


def test_the_account_of_one_peer_is_no_administrator_at_another(cluster):
    with mesh.connect(cluster.fleet.address("fra")) as local, pytest.raises(NotAllowed, match="is alice's"):
        local.job(cluster.job.id).cancel()
    with mesh.connect(cluster.fleet.address("ams")) as local:
        assert local.job(cluster.job.id).generate(PROMPT, max_tokens=1).token_ids


def test_a_flood_beyond_the_quota_is_refused_and_says_when_to_try_again(cluster):
    carl = cluster.client("carl")
    first = carl.submit(cluster.model, constraints=ASKED)
    assert not first.shared  # alice's serves the same, but is alice's
    with pytest.raises(QuotaExceeded, match="carl has 1 of 1 jobs"):
        carl.submit(cluster.model, constraints=ASKED, share=False)
    cluster.job.grant("carl")
    theirs = carl.job(cluster.job.id)
    # Suspended workers keep the admitted request open until the other one has arrived.
    with ThreadPoolExecutor(2) as pool, suspended(cluster.fleet.workers("ams")):
        both = {pool.submit(theirs.generate, PROMPT, max_tokens=80, ignore_eos=True) for _ in range(2)}
        refused = next(as_completed(both, ASK_S))
        with pytest.raises(QuotaExceeded, match="carl has 1 of 1 requests at once"):
            refused.result()
    (admitted,) = both - {refused}
    assert len(admitted.result().token_ids) == 80
    with pytest.raises(QuotaExceeded, match=r"a quota of 100 a minute here.*try again in \d+ s"):
        theirs.generate(PROMPT, max_tokens=80)
    first.cancel()
    assert cluster.job.generate(PROMPT, max_tokens=80, ignore_eos=True).token_ids  # alice is not held up


def test_a_batch_waits_for_its_users_quota(cluster):
    cluster.job.grant("finn")
    theirs = cluster.client("finn", "fra").job(cluster.job.id)
    assert [len(each.token_ids) for each in theirs.generate_many([PROMPT] * 12, max_tokens=2, ignore_eos=True)] == [
        2
    ] * 12


def test_a_token_is_created_with_its_quota_by_an_operator(cluster):
    with Admin(cluster.fleet.address("ams"), token=cluster.tokens["ops"].text) as admin:
        token = admin.create_token("dan", "submit", quota=identity_pb2.Quota(jobs=3))
        assert [row["quota"]["jobs"] for row in admin.tokens() if row["name"] == "dan"] == [3]
    with mesh.connect(cluster.fleet.address("fra"), token=token) as dan, pytest.raises(JobNotFound):
        dan.job("nothing")


def test_tasks_take_a_role_of_their_own_and_data_follows_its_user_alone(cluster):
    address = cluster.fleet.address("ams")
    with mesh.Executor(address, token=cluster.tokens["dora"].text) as dora:
        made = dora.task(bytes, 100_000, sites=["fra"])
        assert dora.task(len, made, sites=["ams"]).result(ASK_S) == 100_000
        stolen = dora.put(["a secret of dora's"], site="fra", movable=True)
        with pytest.raises(NotAllowed, match="only an administrator's may use the network"):
            dora.task(len, "x", needs={"network": True}, retries=0).result(ASK_S)
    for user, error, why in (
        ("ops", mesh.WorkerError, r"no object .* of ops is here"),
        ("alice", NotAllowed, "alice has the role 'submit'; Sites needs 'execute'"),
    ):
        with mesh.Executor(address, token=cluster.tokens[user].text) as other, pytest.raises(error, match=why):
            other.submit(len, stolen).result(ASK_S)


def test_what_a_task_asks_of_the_mesh_it_asks_in_its_users_name(cluster):
    def ask(job, prompt):
        return mesh.connect().job(job).generate(prompt, max_tokens=4).token_ids

    with mesh.Executor(cluster.fleet.address("ams"), token=cluster.tokens["dora"].text, sites=["fra"]) as dora:
        with pytest.raises(NotAllowed, match=r"is alice's: ask alice for `mesh grant"):
            dora.submit(ask, cluster.job.id, PROMPT).result(ASK_S)
        cluster.job.grant("dora")
        said = dora.submit(ask, cluster.job.id, PROMPT).result(ASK_S)
    assert said == cluster.job.generate(PROMPT, max_tokens=4).token_ids


def test_a_sites_account_uses_what_another_serves_while_the_cluster_is_open_and_no_users_job(cluster):
    ams, fra = (
        {"address": cluster.fleet.address(name), "token": str(site.folder / "local.token")}
        for name, site in cluster.sites.items()
    )
    with mesh.Mesh(**ams) as here, mesh.Mesh(**fra) as there, Admin(**ams) as admin:
        job = here.submit(cluster.model, constraints=ASKED, share=False).wait(READY_TIMEOUT_S)

        def refusal(job_id):
            try:
                there.job(job_id).generate(PROMPT, max_tokens=2)
            except (NotAllowed, JobNotFound) as error:
                return str(error)
            return ""

        eventually(lambda: not refusal(job.id))
        assert refusal(cluster.job.id)
        with pytest.raises(NotAllowed, match="ask local@ams or an administrator to end it"):
            there.job(job.id).cancel()
        eventually(lambda: there.status()["identity"]["open"])
        admin.set_open(False)
        assert "`mesh cluster open`" in refusal(job.id)
        eventually(lambda: not there.status()["identity"]["open"])
        job.cancel()


def test_an_administrator_grants_and_ends_anothers_job_at_any_peer(cluster):
    job = cluster.client("alice").submit(cluster.model, constraints=ASKED, share=False)
    ops = cluster.client("ops", "fra")
    eventually(lambda: job.id in [each.id for each in ops.jobs()])
    ops.job(job.id).grant("bob")
    with pytest.raises(NotAllowed, match="ask alice or an administrator to end it"):
        cluster.client("bob", "fra").job(job.id).cancel()
    ops.job(job.id).cancel()
    eventually(lambda: job.refresh().state == "cancelled")
