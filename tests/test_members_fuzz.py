"""What a member publishes may be of any shape, because it signs that itself. No other peer's daemon ends of it."""

import json
import random
from copy import deepcopy
from types import SimpleNamespace

from mesh.app.members import ports_of
from mesh.daemon.dashboard.documents import Documents
from mesh.daemon.host.weights.holdings import HELD, described
from mesh.daemon.jobs.appointments import Appointment, Appointments
from mesh.daemon.jobs.ids import new_id
from mesh.daemon.network.view import MeshView
from mesh.daemon.owner.succession.claims import between_owners, owned, withdrawn
from mesh.daemon.services.any_job import status_from_gossip
from mesh.gossip.distances import COORDINATES, LINKS
from mesh.gossip.protocol.coordinates import DIMENSIONS, Coordinate
from mesh.gossip.state.values import pack_value, unpack_value
from mesh.version import RELEASE_KEY, THIS_RELEASE
from tests.support.fuzzing import ODD, rounds, spoilt

DEVICE = {
    "name": "cpu0", "kind": "cpu", "vendor": "amd", "memory_bytes": 1000, "free_bytes": 1000, "reserve": 0.2,
    "flops": {"float32": 1e9}, "memory_bandwidth": 1e9, "preliminary": True,
    "decoding": {"float32": {"layer_s": 1e-4, "row_s": 1e-5, "bandwidth": 1e9, "together": 2.0, "waking_s": 0.1}},
}  # fmt: skip
JOB = {
    "model": "toy", "state": "ready", "epoch": 2, "priority": -1, "user": "ada", "held": {"b/cpu0": 10},
    "successors": ["a", "c"], "names": ["chat"], "appointments": [Appointment("b", ("a", "c"), b"", b"").packed()],
}  # fmt: skip
#: What "b" publishes, by the key of gossip.
PUBLISHED = {
    "failures": {"0123456789ab": {"model": "toy", "names": ["small"], "user": "ada", "error": "no plan is left"}},
    "capabilities": {"region": "eu", "relays": True, "ports": "1-2", "local_rtt_s": 1e-4, "devices": [DEVICE]},
    "load": {"free": {"cpu0": 250}, "slowdown": {"cpu0": 1.5}, "drained": True},
    RELEASE_KEY: THIS_RELEASE.to_dict(),
    LINKS: {"a": [20_000, 21_000, 1_000, 0, True, True, 1e6, 2, "tcp"]},
    COORDINATES: {"at": Coordinate((0.0,) * DIMENSIONS, 0.01, 1.0).pack()},
    HELD: {
        "models": [{"root": bytes(8), "name": "toy", "layers": [[0, 4]], "whole": False, "bytes": 5, "total": 10}],
        "cache": {"used": 1, "limit": 2},
    },
    "jobs": {new_id("b"): JOB, new_id("a"): {"state": "withdrawn", "appointments": JOB["appointments"]}},
}


class Gossip:
    """What "a" has heard."""

    def __init__(self, published):
        self._published = published

    def members(self):
        return [SimpleNamespace(site=site, state="alive", address="127.0.0.1:1") for site in "ab"]

    def member(self, site):
        return next((each for each in self.members() if each.site == site), None)

    def entry(self, site, key):
        return self._published.get(key) if site == "b" else None

    def entries(self, key):
        return {"a": PUBLISHED[key] if key == "capabilities" else {}, "b": self._published.get(key)}

    def links(self):
        return {}


def places(value):
    """Every container in a document with each of its keys or indices."""
    for key in value if isinstance(value, dict) else range(len(value)) if isinstance(value, list) else ():
        yield value, key
        yield from places(value[key])


def changed(document, chance):
    """A copy of which one part is another one."""
    made = deepcopy(document)
    holder, key = chance.choice(list(places(made)))
    former = holder[key]
    holder[key] = spoilt(former, former, chance) if type(former) is bytes and former else chance.choice(ODD)
    return made


def read(published):
    """All that a peer does with it, without having been asked."""
    gossip = Gossip(published)
    view = MeshView("a", gossip, local=None)
    assert "a" in [site.name for site in view.snapshot().sites]
    view.running()
    ports_of(gossip, "b")
    json.dumps(described("b", published[HELD]))
    jobs, proves = gossip.entries("jobs"), Appointments("a").prove
    withdrawn(jobs, proves, view.alive)
    known = between_owners(jobs, proves, view.alive) | owned(jobs, proves, view.alive)
    for job, (owner, entry) in known.items():
        status_from_gossip(job, owner, entry, {owner: 1.0})
    documents = Documents(
        gossip=gossip, view=view, registry=[], elsewhere=lambda: known, state=str, cluster=None, tell=json.dumps
    )
    documents.note_jobs()
    json.dumps(documents.jobs())


def test_whatever_a_member_publishes_is_read_or_left_out():
    read(PUBLISHED)
    chance = random.Random(1)
    for _ in range(rounds(500)):
        key = chance.choice(list(PUBLISHED))
        document = changed(changed(PUBLISHED[key], chance), chance)
        try:
            heard = unpack_value(pack_value(document))
        except ValueError:  # gossip passes on no such value
            continue
        try:
            read(PUBLISHED | {key: heard})
        except BaseException as error:
            error.add_note(f"{key}: {heard}")
            raise
