"""What a release stored opens whole; a later format is refused in one line; nothing unreadable is taken for empty."""

import errno
import hashlib
import json
import logging
import math
import subprocess
from dataclasses import asdict
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import msgpack
import numpy as np
import pytest

from mesh import config
from mesh.app.datadir import DataDir
from mesh.cli import main
from mesh.common import logs
from mesh.common.stored_formats import FORMAT_FILE
from mesh.config.remembered import recall
from mesh.daemon.host.weights.published import PublishedModels
from mesh.daemon.owner.restart.store import JobFolder
from mesh.daemon.sharing.lender import Lender
from mesh.daemon.sharing.usage import UsageKeeper
from mesh.devices.cache import SpeedCache
from mesh.errors import ConfigError, IdentityError, NotAllowed, PeerUnreachable
from mesh.identity.authority import takeover
from mesh.identity.authority.authority import Authority
from mesh.identity.errors import TokenRevoked
from mesh.identity.invitation import Invitation
from mesh.identity.site import Joiner, SiteIdentity
from mesh.identity.users.access import Access, read_key
from mesh.models.remote.outline import Outline
from mesh.processes.interpreter import python_module
from mesh.scenarios import build_scenario
from mesh.training import checkpoint
from mesh.weights import cache
from tests.support.releases import stored
from tests.support.releases.stored import LAYOUT, NOW
from topology import Plan, Snapshot, partition
from topology.files.cluster import read_cluster
from topology.files.document import FormatError

PINS = {path.parent.name: json.loads(path.read_text()) for path in sorted(Path(__file__).parent.glob("*/stored.json"))}
LAST = "1cbf9761"
#: Keys of a stored model that are not written any more. They may be missing only where they held nothing.
EMPTY = [("new_family", False), ("protocol", 0), ("format_details", [])]
UPGRADE = r"^[^\n]*has format 2, and [^\n]* reads up to 1: upgrade Isthmus$"


def releases_with(key="cluster"):
    names = [name for name, pin in PINS.items() if key in pin["held"]]
    return pytest.mark.parametrize("old", names, indirect=True)


@pytest.fixture
def old(request, tmp_path):
    """What a release stored, in `root`, and what it held. `ams` is the data directory of the first site."""
    pin = PINS[getattr(request, "param", LAST)]
    stored.unpack(pin["files"], tmp_path)
    return SimpleNamespace(root=tmp_path, ams=tmp_path / "ams", **pin["held"])


def read(old, name):
    return json.loads((old.root / name).read_text())


def within(part, whole):
    """Whether `whole` has everything that `part` has."""
    if isinstance(part, dict):
        return all(within(each, whole[key]) if key in whole else (key, each) in EMPTY for key, each in part.items())
    if isinstance(part, list):
        return len(part) == len(whole) and all(map(within, part, whole, strict=True))
    return part == whole


def open_cache(old):
    """The blocks of each cached model, checked by their hashes."""
    models = cache.WeightsCache(old.ams / "weights" / "models", 1 << 30).models
    blocks = {}
    for root, model in models.items():
        assert not model.damaged(model.have)
        blocks[root.hex()] = [(model.read(block) or b"").hex() for block in range(model.manifest.blocks)]
        model.close()
    return blocks


def read_checkpoint(old):
    return checkpoint.read(old.ams / "training" / "job" / checkpoint.CHECKPOINT, LAYOUT)


def known_peers(old):
    with DataDir(old.ams) as data:
        return [list(each) for each in data.known_peers("lab")]


# -- opens whole


@releases_with()
def test_sites_keep_their_identities_and_know_who_was_revoked(old):
    ams, fra = (SiteIdentity.load(old.root / name, NOW) for name in ("ams", "fra"))
    for site in (ams, fra):
        assert (site.cluster, site.certificate.fingerprint.hex()) == (old.cluster, old.fingerprints[site.site])
        assert (site.document.version, list(site.document.revoked.values())) == (old.document, ["nyc"])
        assert not site.wants_keyring
    assert ams.directory.site("fra").der == fra.certificate.der
    assert ams.verify_assertion(fra.assertion(ams.certificate.fingerprint, NOW), NOW).name == "fra"


@releases_with()
def test_the_authority_keeps_its_sites_tokens_and_open_invitation(old):
    authority = Authority.load(old.ams)
    assert {each.site: each.fingerprint.hex() for each in authority.sites()} == old.fingerprints
    assert [each.site for each in authority.sites() if each.revoked] == ["nyc"]
    assert within([{k: v for k, v in row.items() if k != "lineage"} for row in old.token_rows], authority.tokens(NOW))
    joining = Joiner(old.root / "lim", Invitation.parse(old.invitation), "lim")
    assert joining.finish(authority.redeem(joining.request, NOW), NOW).cluster == old.cluster


@releases_with("tokens")
def test_tokens_and_api_keys_prove_their_users(old):
    site = SiteIdentity.load(old.ams, NOW)
    ada, bob = (Access.parse(text).holder().prove(site.certificate.fingerprint, NOW) for text in old.tokens.values())
    assert site.verify_user(ada, NOW).name == site.verify_user(read_key(old.api_key), NOW, is_key=True).name == "ada"
    with pytest.raises(TokenRevoked):
        site.verify_user(bob, NOW)
    assert [row["state"] for row in Authority.load(old.ams).tokens(NOW)] == ["active", "revoked"]


@releases_with("unusable")
def test_a_token_that_proves_nothing_is_listed_as_unusable_and_its_user_told_what_to_do(old, monkeypatch, capsys):
    for parse, text in ((Access.parse, old.unusable["text"]), (read_key, old.unusable["proof"])):
        with pytest.raises(
            IdentityError, match=r"of an older version; ask for another with: mesh token create.*current client"
        ):
            parse(text)
    monkeypatch.setattr("mesh.cli.members.tokens.time", SimpleNamespace(time=lambda: NOW))
    assert main(["token", "list", "--data-dir", str(old.ams)]) == 0
    out, err = capsys.readouterr()
    assert "unusable" in out and "revoked" in out and "active" not in out and "mesh token create" in err


def test_tokens_are_listed_from_the_own_authority_if_no_peer_runs_and_none_is_named(old, monkeypatch, capsys):
    monkeypatch.setattr("mesh.client.admin.Admin", Mock(side_effect=PeerUnreachable("nobody answers")))
    monkeypatch.delenv("MESH_PEER", raising=False)
    monkeypatch.setenv("MESH_DATA_DIR", str(old.ams))
    assert main(["token", "list", "--json"]) == 0
    assert [row["name"] for row in json.loads(capsys.readouterr().out)["tokens"]] == ["ada", "bob"]
    assert main(["token", "list", "--peer", "127.0.0.1:1"]) == PeerUnreachable.exit_code


@releases_with("audit")
def test_the_audit_log_and_a_backup_open(old):
    assert Authority.load(old.ams).audit.newest(10) == old.audit != []
    restored = takeover.restore(old.root / "fra", takeover.read_backup(old.root / "backup"), site=None, now=NOW)
    authority = Authority.load(old.root / "fra")
    assert (restored.cluster, authority.issuer) == (old.cluster, "fra")
    assert [row["state"] for row in authority.tokens(NOW)] == ["active", "revoked"]


@releases_with()
def test_a_peer_keeps_whom_it_knew_and_its_weights(old):
    assert known_peers(old) == old.known
    with DataDir(old.ams) as data:
        assert data.next_incarnation() == old.incarnation + 1
    assert open_cache(old) == {old.weights["root"]: old.weights["blocks"]}


def test_calibration_is_kept(old):
    assert within(old.speed, asdict(SpeedCache(old.ams).get("cpu")))


@pytest.mark.parametrize("old", ["bebffa40"], indirect=True)
def test_calibration_by_an_earlier_method_is_made_again_with_a_line_in_the_log(old, caplog):
    assert SpeedCache(old.ams).get("cpu") is None
    assert "the devices are measured again" in caplog.text


@releases_with("checkpoint")
def test_a_checkpoint_and_a_published_model_open(old):
    state = read_checkpoint(old)
    assert (state.about, state.optimiser.plain) == (old.checkpoint, {"lr": 0.001})
    assert state.parameters.tolist() == (-state.momentum).tolist() == [0, 1, 2, 3, 4, 5]
    assert state.buffers["mean"].tolist() == [0, 1] and np.all(state.optimiser.tensors["0.exp_avg"] == 0.25)
    published = PublishedModels(old.ams / "published")
    assert (published.root("parrot"), published.path("parrot")) == (bytes(range(32)), str(published.folder / "parrot"))
    with pytest.raises(NotAllowed, match="ada has published"):
        published.check("parrot", "bob", administrator=False)


def test_a_state_for_joining_sites_has_the_bytes_that_the_last_release_writes(old):
    checkpoint.write(old.root / "state", LAYOUT, read_checkpoint(old), shared=True)
    assert (old.root / "state").read_bytes() == (old.ams / "training" / "job" / checkpoint.CHECKPOINT).read_bytes()


@releases_with()
def test_plans_snapshots_and_cluster_files_open(old):
    plan, snapshot = Plan.from_dict(read(old, "plan.json")), Snapshot.from_dict(read(old, "snapshot.json"))
    assert within(read(old, "plan.json"), json.loads(json.dumps(plan.to_dict())))
    assert [(each.slowdown, each.memory_bandwidth) for site in snapshot.sites for each in site.devices] == [
        (1.5, 2e10)
    ] * 2
    assert [(link.rtt_s, link.jitter_s, link.bandwidth) for link in snapshot.links] == [(0.008, 0.002, 5e7)] * 2
    for path in (old.root / "snapshot.json", *old.root.glob("cluster.json")):
        assert read_cluster(json.loads(path.read_text())) == (snapshot, ())
    assert partition(snapshot, plan.model).sites == plan.sites == ("ams", "fra")


def test_a_saved_mesh_with_its_job_becomes_a_scenario_with_a_fault(old):
    job = {"name": "chat", "owner": "ams", "successors": None, "load_tokens_per_s": 0.0, "plan": read(old, "plan.json")}
    saved = json.loads(next(old.root.glob("cluster.json"), old.root / "snapshot.json").read_text())
    scenario = build_scenario({**saved, "jobs": [job], "faults": [{"at": "1 min", "lose": "fra"}]})
    assert scenario.jobs[0].plan == Plan.from_dict(job["plan"])
    assert [(load.site, load.job) for load in scenario.loads] == [("ams", "chat")]


def test_a_missing_field_of_a_snapshot_is_a_key_error_and_a_wrong_one_a_type_error(old):
    document = read(old, "snapshot.json")
    document["links"][0]["source"] = []
    with pytest.raises(TypeError) as wrong:
        Snapshot.from_dict(document)
    del document["links"][0]["source"]
    with pytest.raises(KeyError, match="source") as missing:
        Snapshot.from_dict(document)
    assert (wrong.type, missing.type) == (TypeError, KeyError)


@releases_with("served")
def test_a_served_job_opens_and_is_written_as_it_was(old):
    (job,) = JobFolder(old.ams / "served").load().served
    assert {key: json.loads(json.dumps(getattr(job, key))) for key in old.served} == old.served
    assert (job.appointments, job.offer, job.granted, job.quota_bytes) == ((b"\x00\xff",), b"\x01", {"bob"}, math.inf)
    assert job.plan == Plan.from_dict(read(old, "plan.json")) and (job.info.spec, job.info.eos) == (job.plan.model, {2})
    assert within(read(old, f"ams/served/{job.id}.json"), json.loads(job.encode()))


@releases_with("replicated")
def test_a_served_job_keeps_its_replicas(old):
    (job,) = JobFolder(old.root / "fra" / "served").load().served
    assert {key: json.loads(json.dumps(getattr(job, key))) for key in old.replicated} == old.replicated
    rings = [(ring.stages[0].rank0.site, ring.share) for ring in (job.plan, *job.plan.replicas)]
    assert rings == [("ams", 0.5), ("fra", 0.5)]
    assert within(read(old, f"fra/served/{job.id}.json"), json.loads(job.encode()))


@releases_with("goal")
def test_a_served_job_keeps_its_survival_goal(old):
    (job,) = JobFolder(old.root / "nyc" / "served").load().served
    assert {key: json.loads(json.dumps(getattr(job, key))) for key in old.goal} == old.goal
    assert job.plan == Plan.from_dict(read(old, f"nyc/served/{job.id}.json")["plan"])


@releases_with("listing")
def test_the_outline_of_a_model_of_the_hub_opens(old):
    outline = Outline.load(old.ams / "models" / "hub" / "toy")
    listing = [*old.listing[:4], False]  # not gated, which releases before 0.5.0 did not store
    assert (outline.name, json.loads(json.dumps(outline.listing))) == ("lab/toy", listing)


@releases_with("options")
def test_a_site_keeps_its_options_terms_of_lending_and_usage(old):
    assert recall({"data_dir": str(old.ams)}, {}).recalled == old.options
    terms = Lender(old.ams, Mock(), Mock(), Mock()).terms
    assert {key: getattr(terms, key) for key in old.terms} == old.terms
    report = UsageKeeper("ams", old.ams, Mock(), Mock(), lambda: NOW).report(Mock(role="administer"), 1)
    assert within(old.usage, report) and "ada" in str(old.usage)


@releases_with("prefix")
def test_the_same_prompt_of_the_same_user_opens_its_prefix_on_disk(old):
    store, segment, entry = stored.prefix_entry(old.root)
    assert [each.decode() for each in store.read(segment, entry)] == old.prefix


@releases_with("trusted")
def test_a_site_keeps_its_trust_marks(old):
    site = SiteIdentity.load(old.ams, NOW)
    assert [name for name in old.fingerprints if site.trusts(name)] == old.trusted == ["fra"]


@releases_with("spent")
async def test_a_site_keeps_its_budget_its_leases_its_sleeping_sites_and_its_wakers(old):
    waker, records, timer = await stored.power_of(old.root, NOW + 100)
    assert waker.budget.spent == pytest.approx(old.spent + 0.1) and waker.budget.lives["fra"].lease_until == NOW + 900
    fra = records.get("fra")
    assert (fra.seen_at, fra.entries, fra.links[0].rtt_s, fra.power.is_asleep) == (NOW, {"tasks": 1}, 0.008, True)
    assert timer._wakers == {"hub"}


# -- a later format


def test_new_folders_state_their_format(tmp_path):
    with DataDir(tmp_path):
        Authority.create_cluster(tmp_path, "lab", "ams", NOW)
        PublishedModels(tmp_path / "published").note("parrot", "ada", b"root")
    for folder in (".", "identity", "authority", "published"):
        assert (tmp_path / folder / FORMAT_FILE).read_text() == "1\n"


@pytest.mark.parametrize(
    ("folder", "open_it"),
    [
        (".", known_peers),
        ("identity", lambda old: SiteIdentity.load(old.ams, NOW)),
        ("authority", lambda old: Authority.load(old.ams)),
        ("authority", lambda old: takeover.read_backup(old.ams / "authority")),
        ("published", lambda old: PublishedModels(old.ams / "published")),
    ],
)
@pytest.mark.parametrize(("content", "error"), [("2\n", UPGRADE), ("", "damaged")])
def test_a_folder_of_a_later_or_unknown_format_is_refused_and_left_alone(old, folder, open_it, content, error):
    (old.ams / folder / FORMAT_FILE).write_text(content)
    before = stored.pack(old.root)
    with pytest.raises(ConfigError, match=error):
        open_it(old)
    assert stored.pack(old.root) == before


@pytest.mark.parametrize(
    ("name", "first", "second", "open_it"),
    [
        ("backup", b"backup 1", b"backup 2", lambda old: takeover.read_backup(old.root / "backup")),
        ("ams/known_peers", b"ISTK\x01", b"ISTK\x02", known_peers),
    ],
)
def test_a_file_of_a_later_format_is_refused(old, name, first, second, open_it):
    (old.root / name).write_bytes((old.root / name).read_bytes().replace(first, second, 1))
    with pytest.raises(ConfigError, match=UPGRADE):
        open_it(old)


def test_texts_of_a_later_format_are_refused(old):
    for parse, text in ((Invitation.parse, old.invitation), (read_key, old.api_key)):
        with pytest.raises(IdentityError, match=UPGRADE):
            parse(text.replace("1.", "2.", 1))
    with pytest.raises(IdentityError, match=r"has format 3, .* upgrade Isthmus"):
        Access.parse(old.tokens["ada"].replace("2.", "3.", 1))


@pytest.mark.parametrize(
    ("name", "parse"), [("plan", Plan.from_dict), ("snapshot", Snapshot.from_dict), ("cluster", read_cluster)]
)
def test_a_document_of_a_later_format_is_refused(old, name, parse):
    with pytest.raises((TypeError, FormatError), match=UPGRADE):
        parse(read(old, f"{name}.json") | {"version": 2, "later": True})


def test_a_configuration_may_state_its_format(tmp_path):
    (tmp_path / "peer.toml").write_text('version = 1\nsite = "ams"')
    assert config.load({}, {}, tmp_path / "peer.toml").site == "ams"
    (tmp_path / "peer.toml").write_text("version = 2\nlater = true")
    with pytest.raises(ConfigError, match=UPGRADE):
        config.load({}, {}, tmp_path / "peer.toml")


def test_a_checkpoint_of_a_later_format_is_refused(old, monkeypatch):
    with monkeypatch.context() as later:
        later.setattr(checkpoint, "FORMAT", 2)
        checkpoint.write(old.root / "later", LAYOUT, read_checkpoint(old))
    with pytest.raises(ValueError, match=UPGRADE):
        checkpoint.read(old.root / "later", LAYOUT)


def test_cached_weights_of_a_later_format_are_left_alone(old, caplog):
    (home,) = (old.ams / "weights" / "models").iterdir()
    later = msgpack.packb([99, *msgpack.unpackb((home / "manifest").read_bytes())[1:]])
    (home / "manifest").write_bytes(later)
    home = home.rename(home.with_name(hashlib.sha256(later).hexdigest()))
    assert open_cache(old) == {} and (home / "manifest").exists() and "is left as it is" in caplog.text


# -- unreadable


@pytest.mark.parametrize("content", ["", "{", "null", "[[]]", '{"parrot": 1}', '{"parrot": ["ada", "no hex"]}'])
@pytest.mark.parametrize(
    ("name", "open_it"),
    [
        ("published/.index.json", lambda old: PublishedModels(old.ams / "published")),
        ("authority/tokens.json", lambda old: Authority.load(old.ams).create_token("eve", "submit", NOW)),
        ("authority/register.json", lambda old: Authority.load(old.ams)),
    ],
)
def test_a_damaged_list_is_refused_and_not_replaced(old, name, open_it, content):
    (old.ams / name).write_text(content)
    with pytest.raises(ConfigError, match=f"{name}: .*damaged"):
        open_it(old)
    assert (old.ams / name).read_text() == content


@pytest.mark.parametrize(
    ("name", "open_it"),
    [
        ("calibration.json", lambda old: SpeedCache(old.ams).get("cpu")),
        ("known_peers", known_peers),
        ("incarnation", lambda old: DataDir(old.ams).next_incarnation()),
        ("identity/directory", lambda old: SiteIdentity.load(old.ams, NOW)),
        ("weights/models/*/have", open_cache),
        ("weights/models/*/manifest", open_cache),
    ],
)
def test_a_damaged_cache_is_made_again_with_a_line_in_the_log(old, name, open_it, caplog):
    (path,) = old.ams.glob(name)
    path.write_text("damaged")
    open_it(old)
    (line,) = caplog.messages
    assert line.startswith(str(path.parent))


def test_cached_weights_that_cannot_be_opened_for_now_are_not_removed(old, monkeypatch, caplog):
    def no_descriptor(*arguments):
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as patched:
        patched.setattr(cache, "CachedModel", no_descriptor)
        assert open_cache(old) == {} and "Too many open files" in caplog.text
    assert open_cache(old) == {old.weights["root"]: old.weights["blocks"]}


def test_a_line_of_the_audit_log_that_was_cut_short_costs_no_other(old, caplog):
    with (old.ams / "authority" / "audit.jsonl").open("a") as file:
        file.write('{"at": "20')
    audit = Authority.load(old.ams).audit
    audit.note(NOW + 9, kind="administrator", by="ada", id=b"1", act="Rotate", what={})
    assert [line["act"] for line in audit.newest(10)] == ["Revoke", "Rotate", "Rotate"]
    assert "1 damaged lines are left out" in caplog.text


def test_the_line_about_calibration_reaches_the_log_of_the_peer(tmp_path, caplog):
    (tmp_path / "calibration.json").write_text("damaged")
    command = python_module("mesh.devices", "--cache", str(tmp_path), "--device", "cpu,threads=1")
    done = subprocess.run(command, capture_output=True, check=True, timeout=120)
    logs.relay_warnings(logging.getLogger("mesh.devices"), b"a library's line\n" + done.stderr)
    assert caplog.messages == [f"{tmp_path / 'calibration.json'} cannot be read; the devices are measured again"]
