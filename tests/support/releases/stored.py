"""Prints one of everything that a release stores, written by that release, and what it then held: a JSON document.

`scripts/pin_release.py` runs this file on the code of earlier releases, so it imports the project only by name.
All keys are made for this document and protect nothing. It is read at the time `NOW`, so nothing in it expires.
"""

import base64
import json
import math
import tempfile
import zlib
from dataclasses import asdict
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import numpy as np
import trio
from safetensors.numpy import save_file

from tests.support.releases.surface import first_module, first_name

NOW = 1_790_000_000
LAYOUT = {"weight": (2, 2), "bias": (2,)}
MODEL = {
    **{"name": "toy", "layers": 8, "hidden": 1024, "heads": 8, "kv_heads": 4, "head_dim": 128, "intermediate": 4096},
    **{"vocab": 1000, "tied_embeddings": True, "dtype": "float32", "context": 256},
}


def pack(folder):
    """The files below `folder`, by path, compressed."""
    paths = sorted(path for path in folder.rglob("*") if path.is_file() and "lock" not in path.name)
    contents = {str(path.relative_to(folder)): path.read_bytes() for path in paths}
    assert not any(str(folder).encode() in content for content in contents.values())
    return {name: base64.b64encode(zlib.compress(content, 9)).decode() for name, content in contents.items()}


def unpack(files, folder):
    for name, content in files.items():
        for parent in reversed(Path(name).parents):
            (folder / parent).mkdir(mode=0o700, exist_ok=True)
        (folder / name).touch(0o600)
        (folder / name).write_bytes(zlib.decompress(base64.b64decode(content)))


def cluster(root):
    """Sites ams (with the authority), fra and the revoked nyc; tokens, an open invitation, an audit log, a backup."""
    kind = first_module("mesh.identity.authority.authority", "mesh.identity.authority").Authority
    sites, invitations = first_module("mesh.identity.site"), first_module("mesh.identity.invitation")
    first = kind.create_cluster(root / "ams", "lab", "ams", NOW)
    authority, members = kind.load(root / "ams"), {}
    for name in ("fra", "nyc"):
        invitation = invitations.Invitation.parse(authority.invite(NOW, ["127.0.0.1:7700"]))
        joining = first_name(sites, "Joiner", "Joining")(root / name, invitation, name)
        members[name] = joining.finish(authority.redeem(joining.request, NOW), NOW)
    tokens = {name: authority.create_token(name, "submit", NOW) for name in ("ada", "bob")}
    rows = json.loads((root / "ams" / "authority" / "tokens.json").read_text())
    authority.revoke_token(bytes.fromhex(rows[1]["id"]), NOW)
    authority.revoke("nyc", NOW)
    for identity in (first, members["fra"]):
        identity.take(authority.handover(identity.certificate.der, NOW), NOW)
    first.directory.learn(members["fra"].certificate.der, NOW)
    first.save_directory()
    held = {
        "cluster": first.cluster,
        "fingerprints": {each.site: each.certificate.fingerprint.hex() for each in (first, *members.values())},
        "document": authority.document.version,
        "token_rows": rows,
        "invitation": authority.invite(NOW, ["127.0.0.1:7700"]),
    }
    access = first_module("mesh.identity.users.access", "mesh.identity.access")
    if isinstance(tokens["ada"], str):
        older = access.Access(authority.anchor, tokens["ada"])
        return held | {"unusable": {"text": older.text, "proof": older.proof}}
    held["tokens"] = {name: token.text for name, token in tokens.items()}
    held["api_key"] = tokens["ada"].api_key(first.certificate.fingerprint, NOW)
    authority.audit.note(NOW, kind="administrator", by="ada", id=b"1", act="Revoke", what={"site": "nyc"})
    authority.audit.note(NOW + 1, kind="submitter", by="bob", id=b"2", act="Rotate", what={}, result="not allowed")
    first_module("mesh.identity.authority.takeover").write_backup(root / "ams", root / "backup")
    return held | {"audit": authority.audit.newest(10)}


def peer(root):
    known = first_name(first_module("mesh.gossip.membership.absent", "mesh.gossip.absent"), "KnownSite", "Known")
    peers = [known("fra", "127.0.0.1:7701", 3, "alive"), known("nyc", "[::1]:7702", 9, "dead")]
    with first_module("mesh.app.datadir", "mesh.daemon.app.datadir", "mesh.peer.datadir").DataDir(root / "ams") as data:
        data.record_incarnation(41)
        data.keep_known_peers("lab", peers)
    decoding = {"float32": first_module("topology.snapshot").Decoding(1e-4, 1e-8, 2e10)}
    speed = first_module("mesh.devices.calibration").Speed({"float32": 5e10}, 2e10, decoding=decoding, exchange_s=1e-5)
    first_module("mesh.devices.cache").SpeedCache(root / "ams").put("cpu", speed)
    return {"known": peers, "incarnation": 41, "speed": asdict(speed)}


def weights(root):
    """A model of which the cache lacks the last block."""
    first_module("mesh.models.blocks.have", "mesh.weights.have").boot_id = lambda: b"another machine"
    with tempfile.TemporaryDirectory() as scratch:
        (Path(scratch) / "config.json").write_text('{"num_attention_heads": 2}')
        tensors = {f"model.layers.{layer}.mlp.up_proj.weight": np.full((4, 4), layer, np.float32) for layer in (0, 1)}
        save_file(tensors, Path(scratch) / "model.safetensors")
        manifest = first_module("mesh.weights.scan").scan(Path(scratch), "toy")
        home = root / "ams" / "weights" / "models" / manifest.root.hex()
        model = first_module("mesh.weights.cache").CachedModel(home, manifest)
        for block in range(manifest.blocks - 1):
            file, offset, length = manifest.place(block)
            assert model.write(block, (Path(scratch) / manifest.files[file].name).read_bytes()[offset:][:length])
    blocks = [(model.read(block) or b"").hex() for block in range(manifest.blocks)]
    model.close()
    return {"weights": {"root": manifest.root.hex(), "blocks": blocks}}


def training(root):
    if (checkpoint := first_module("mesh.training.checkpoint")) is None:
        return {}
    about = {"round": 7, "exchanges": 1, "lineage": "00ff", "usual": 0.5, "positions": {"ams": 70}}
    about |= {"tokens": 700, "sent_bytes": 7000}
    optimiser = checkpoint.Optimiser({"0.exp_avg": np.full((2, 2), 0.25, np.float32)}, {"lr": 0.001})
    vector = np.arange(6, dtype=np.float32)
    folder = root / "ams" / "training" / "job"
    folder.mkdir(parents=True)
    state = first_name(checkpoint, "CheckpointState", "State")(vector, -vector, about, optimiser, {"mean": vector[:2]})
    checkpoint.write(folder / checkpoint.CHECKPOINT, LAYOUT, state)
    module = first_module("mesh.daemon.host.weights.published", "mesh.host.weights.published")
    published = first_name(module, "PublishedModels", "Published")(root / "ams" / "published")
    (made := published.folder / ".made").mkdir(parents=True)
    (made / "config.json").write_text("{}")
    published.place("parrot", made)
    published.note("parrot", "ada", bytes(range(32)))
    return {"checkpoint": about}


def plans(root):
    """A mesh in which the model needs both sites, as a snapshot and as a cluster file, and the plan for it."""
    topology = first_module("topology")
    device = topology.Device("cpu0", "cpu", "intel", 400 << 20, 400 << 20, {"float32": 5e10}, 2e10, 0.1, 0.5, 0.0, 1.5)
    sites = tuple(topology.Site(name, "eu", (device,), 0.25e-3, 4e9) for name in ("ams", "fra"))
    links = tuple(topology.Link(*pair, 0.008, 0.002, 0.001, 5e7) for pair in (("ams", "fra"), ("fra", "ams")))
    snapshot = topology.Snapshot(sites, links)
    partition = first_module("topology.planner", "topology.partition").partition
    documents = {"snapshot": snapshot.to_dict(), "plan": partition(snapshot, topology.ModelSpec(**MODEL)).to_dict()}
    if files := first_module("topology.files.cluster"):
        documents["cluster"] = files.cluster_document(snapshot)
    for name, document in documents.items():
        (root / f"{name}.json").write_text(json.dumps(document))
    return {}


def served(root):
    """The record of a served job, with the plan of `plans`."""
    if (records := first_module("mesh.daemon.owner.restart.stored")) is None:
        return {}
    plan = first_module("topology").Plan.from_dict(json.loads((root / "plan.json").read_text()))
    info = first_module("mesh.daemon.jobs.model").ModelInfo(plan.model, Path(), frozenset({2}), content="00ff")
    held = {"id": "0123456789ab", "model": "toy", "strategy": "auto", "constraints": {"priority": 3}, "owner": "ams"}
    held |= {"names": ("house",), "submitter": "ada", "submissions": {"ada": 1}, "keep_alive_s": 60.0, "counter": 7}
    held |= {"successors": ("fra",), "listed": "key", "listed_by": "fra", "path": "/models/toy"}
    binary = {"appointments": (b"\x00\xff",), "offer": b"\x01", "granted": frozenset({"bob"})}
    record = records.StoredJob(**held, **binary, plan=plan, info=info, quota_bytes=float("inf"))
    (root / "ams" / "served").mkdir()
    (root / "ams" / "served" / f"{record.id}.json").write_bytes(record.encode())
    return {"served": held}


def replicated(root):
    """The record that fra has of a job with two rings, one at each site."""
    if (records := first_module("mesh.daemon.owner.restart.stored")) is None:
        return {}
    topology = first_module("topology")
    snapshot = topology.Snapshot.from_dict(json.loads((root / "snapshot.json").read_text()))
    plan = topology.partition(snapshot, topology.ModelSpec(**MODEL | {"layers": 2}), {"replicas": 2})
    info = first_module("mesh.daemon.jobs.model").ModelInfo(plan.model, Path(), frozenset({2}), content="00ff")
    held = {"id": "ba9876543210", "model": "toy", "strategy": "auto", "constraints": {"replicas": 2}, "owner": "fra"}
    held |= {"submitter": "ada", "submissions": {"ada": 1}, "counter": 3, "successors": ("ams",)}
    record = records.StoredJob(**held, plan=plan, info=info)
    (root / "fra" / "served").mkdir()
    (root / "fra" / "served" / f"{record.id}.json").write_bytes(record.encode())
    return {"replicated": held}


def goal(root):
    """The record that nyc has of a job that must survive the loss of a site."""
    if first_module("topology.survival.provision") is None:
        return {}
    topology = first_module("topology")
    snapshot = topology.Snapshot.from_dict(json.loads((root / "snapshot.json").read_text()))
    constraints = {"survive": "site", "max_pause_s": 60.0, "context": 128}
    plan = topology.partition(snapshot, topology.ModelSpec(**MODEL | {"layers": 2}), constraints)
    info = first_module("mesh.daemon.jobs.model").ModelInfo(plan.model, Path(), frozenset({2}), content="00ff")
    held = {"id": "00ff00ff00ff", "model": "toy", "strategy": "auto", "constraints": constraints, "owner": "nyc"}
    held |= {"submitter": "ada", "submissions": {"ada": 1}, "counter": 2, "successors": ("fra",)}
    record = first_module("mesh.daemon.owner.restart.stored").StoredJob(**held, plan=plan, info=info)
    (root / "nyc" / "served").mkdir()
    (root / "nyc" / "served" / f"{record.id}.json").write_bytes(record.encode())
    return {"goal": held}


def outline(root):
    """What a site keeps of a model of the hub that has no files to fetch."""
    if (outlines := first_module("mesh.models.remote.outline")) is None:
        return {}
    listings = first_module("mesh.models.remote.listing")
    listing = listings.Listing("lab/toy", "c" * 40, (listings.HubFile("model.safetensors", 1024, "e" * 64),))
    home = root / "ams" / "models" / "hub" / "toy"
    outlines._fetch_header = lambda client, listing, file, path: path.write_bytes(b"")
    outlines._fill(outlines.Outline(home, "lab/toy", listing), MagicMock(), lambda done: None)
    return {"listing": listing}


def settings(root):
    """A site's remembered options, its terms of lending, and a day's usage."""
    if (usage := first_module("mesh.daemon.sharing.usage")) is None:
        return {}
    options = {"listen": "127.0.0.1:7705", "join": ["127.0.0.1:7701"], "region": "eu", "device": ["cpu,threads=1"]}
    first_module("mesh.config.remembered").remember(root / "ams", options, {})
    terms = {"hours": "22:00-07:00", "give_way": "battery"}
    lender = first_module("mesh.daemon.sharing.lender").Lender(root / "ams", MagicMock(), AsyncMock(), MagicMock())
    lender.apply = AsyncMock()
    trio.run(partial(lender.change, **terms))
    keeper = usage.UsageKeeper("ams", root / "ams", MagicMock(), MagicMock(), lambda: NOW)
    keeper.count("ada", 300, 20)
    trio.run(keeper._save)
    return {"options": options, "terms": terms, "usage": keeper.report(MagicMock(role="administer"), 1)}


def prefix_entry(root):
    """The disk tier of ams, and the segment and entry of the second block of one of ada's prompts."""
    keys = first_module("mesh.worker.ring.disk.keys", "mesh.protocol.disk_keys")
    folder = first_module("mesh.common.prefix_folder").PrefixFolder(str(root / "ams" / "prefixes"), 1 << 20, math.inf)
    salt = first_module("mesh.daemon.host.prefixes").SitePrefixes(folder, is_on=True).salt("ada")
    segment = keys.KeyChain(bytes(8) + salt, list(range(300))).segment(256)
    store = first_module("mesh.worker.ring.disk.store").EntryStore(folder)
    return store, segment, segment.entry(keys.KV, keys.name_of("layout"), 0, 2)


def prefixes(root):
    if first_module("mesh.daemon.host.prefixes") is None:
        return {}
    store, segment, entry = prefix_entry(root)
    records = ["first layer", "second layer"]
    store.write(segment, entry, [each.encode() for each in records])
    return {"prefix": records}


def marks(root):
    """The trust marks of ams, which name fra alone."""
    if first_module("mesh.identity.marks") is None:
        return {}
    site = first_module("mesh.identity.site").SiteIdentity.load(root / "ams", NOW)
    authority = first_module("mesh.identity.authority.authority").Authority.load(root / "ams")
    signed, trusted = authority.marks(site.marks, NOW, ["fra"], trusted=True)
    site.take_marks(signed)
    return {"trusted": trusted}


async def power_of(root, now):
    """The waker of ams, which wakes fra for at most 5 a day, its records of sites, and its own sleep timer."""
    machine = first_module("mesh.daemon.power.machine").LocalMachine(root / "ams")
    records = first_module("mesh.daemon.power.records").SiteRecords(MagicMock(), MagicMock(), machine, lambda: now, set)
    unused = dict.fromkeys(("spawn", "on_change", "own_nodes"))
    kind = first_module("mesh.daemon.power.waker").Waker
    waker = kind("ams", {"fra": MagicMock(timeout_s=300.0)}, 5.0, records, machine, wall=lambda: now, **unused)
    timer = first_module("mesh.daemon.power.sleep").SleepTimer(MagicMock(site="ams"), machine, lambda: now)
    return waker, records, timer


def power(root):
    """A budget with a lease that has just begun, the record of a sleeping site, and the name of a waker."""
    if (entries := first_module("mesh.daemon.power.entry")) is None:
        return {}

    async def write():
        waker, records, timer = await power_of(root, NOW)
        waker.budget.spent = 1.25
        if (life := first_module("mesh.daemon.power.life")) is None:
            await waker._lease({"fra": 3.6})
        else:
            records.sighting = lambda site: life.Sighting(price_per_hour=3.6)
            await waker._begin_lives(["fra"])
        link = first_module("topology").Link("ams", "fra", 0.008, 0.002, 0.001, 5e7)
        asleep = entries.PowerEntry(idle_s=600.0, is_asleep=True)
        records._keep("fra", first_module("mesh.daemon.power.records").SiteRecord(NOW, {"tasks": 1}, [link], asleep))
        await records.save()
        await timer.hear({"hub": entries.PowerEntry(wakes={"ams": entries.WakeState()})}, ["hub"])

    trio.run(write)
    return {"spent": 1.25}


def recording(root):
    if (recordings := first_module("simulations.peers.records.recording")) is None:
        return {}
    toys = first_module("simulations.seeds.toy", "simulations.peers.scenario")
    scenario = toys.Scenario(1, {"s0": 16.0}, (), users=1, faulty_s=3.0)
    if hasattr(scenario, "simulation"):
        scenario.simulation().run(record=root / "recording.jsonl")
    else:
        simulation = first_module("simulations.peers.run").Simulation(scenario)
        with recordings.recorded(simulation, root / "recording.jsonl"):
            simulation.run()
    lines = (root / "recording.jsonl").read_text().splitlines(keepends=True)
    (root / "recording.jsonl").write_text("".join(lines[:24]))
    return {}


WRITERS = (
    *(cluster, peer, weights, training, plans, served, replicated, goal),
    *(outline, settings, prefixes, marks, power, recording),
)

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        held = {}
        for write in WRITERS:
            held |= write(Path(folder))
        print(json.dumps({"held": held, "files": pack(Path(folder))}, indent=1))
