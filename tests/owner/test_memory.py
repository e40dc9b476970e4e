"""The order in which jobs yield their memory."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from mesh.daemon.jobs.memory import (
    LOWEST,
    Claim,
    Claimant,
    Purpose,
    Rank,
    is_idle,
    may_add_replica,
    replica_purpose,
    victims,
)
from mesh.identity.users.quota import Quota
from tests.support.stateful import finds_a_bug, holds

IN_ORDER = [
    Claim("idle replica", "b", LOWEST, is_replica=True, is_idle=True),
    Claim("idle, of 0.3", "c", LOWEST, is_idle=True),
    Claim("slow to load", "a", LOWEST, used_s=10),
    Claim("idle", "b", LOWEST, is_idle=True, used_s=20),
    Claim("busy replica", "a", LOWEST, is_replica=True),
    Claim("busy", "a", LOWEST, used_s=30),
    Claim("busy, of 0.3", "c", LOWEST),
    Claim("pinned", "a", LOWEST, is_idle=True, is_pinned=True, used_s=1),
    Claim("modest", "b", -1),
    Claim("own", "a", 0),
    Claim("another site's", "b", 0),
]


@pytest.mark.parametrize(
    ("purpose", "priority", "expected"),
    [
        (Purpose.START, 5, IN_ORDER[:10]),
        (Purpose.RECOVERY, 0, IN_ORDER[:9]),
        (Purpose.CONTEXT, 5, IN_ORDER[:8]),
        (Purpose.OPTIONAL, 5, [each for each in IN_ORDER if each.is_idle]),
        (Purpose.GUEST, 5, []),
    ],
)
@given(claims=st.permutations(IN_ORDER))
def test_claims_yield_in_one_order_however_they_are_listed(purpose, priority, expected, claims):
    assert victims(Claimant("new", "a", purpose, priority), claims) == expected


class Device(RuleBasedStateMachine):
    """The claims on a device, against a model that has no clock: one queue for each kind, the next to go first."""

    KINDS = ("spare", "idle worker", "unused task", "task", "replica", "model", "pinned", "modest", "submitted")

    def __init__(self):
        super().__init__()
        self.now_s, self.claims, self.queues = 0.0, {}, {kind: [] for kind in self.KINDS}
        self.recent = set()

    def use(self, name, kind):
        self.now_s += 0.01
        rank = {"spare": Rank.SPARE, "idle worker": Rank.IDLE}.get(kind, Rank.TASK if "task" in kind else Rank.JOB)
        priority = LOWEST if kind in ("replica", "model", "pinned") else -(kind == "modest")
        self.claims[name] = Claim(name, "a", priority, kind == "replica", False, kind == "pinned", self.now_s, rank)
        self.queues[kind].insert(0 if kind == "task" else len(self.queues[kind]), name)
        self.recent.add(name)

    def remove(self, name):
        del self.claims[name]
        next(queue for queue in self.queues.values() if name in queue).remove(name)

    @rule(kind=st.sampled_from([*KINDS, "model", "model"]), letter=st.sampled_from("xyz"))
    def start(self, kind, letter):
        if kind != "replica" or not self.queues[kind]:
            self.use(f"{letter} {kind} {self.now_s:.2f}", kind)

    @rule(which=st.integers(0, 9), kind=st.sampled_from(["model", "pinned"]))
    def request(self, which, kind):
        if models := self.queues["model"] + self.queues["pinned"]:
            self.remove(name := models[which % len(models)])
            self.use(name, kind)

    @rule()
    def wait(self):
        self.now_s += 6
        self.recent.clear()

    @rule()
    def evict(self):
        for name in self.yielding(Purpose.START)[:1]:
            self.remove(name)

    def yielding(self, purpose, priority=0, owner="a"):
        claims = [
            each._replace(is_idle=is_idle(self.now_s - each.used_s) if each.priority == LOWEST else "unused" in name)
            for name, each in sorted(self.claims.items())
        ]
        return [each.id for each in victims(Claimant("new", owner, purpose, priority), claims)]

    @invariant()
    def everybody_gets_the_queues_in_their_order(self):
        spare, idle, unused, tasks, replica, models, pinned, modest, submitted = self.queues.values()
        loaded = sorted(replica + models, key=self.recent.__contains__) + pinned
        free = spare + idle + unused + tasks
        assert self.yielding(Purpose.TASK) == self.yielding(Purpose.TASK, 1, "b") == spare + idle + unused
        assert self.yielding(Purpose.TASK, 1) == self.yielding(Purpose.WORKER) == self.yielding(Purpose.GUEST) == free
        assert self.yielding(Purpose.OPTIONAL) == free + [each for each in loaded if each not in self.recent]
        assert self.yielding(Purpose.CONTEXT, 1) == self.yielding(Purpose.START, -1) == free + loaded
        assert self.yielding(Purpose.RECOVERY) == self.yielding(Purpose.START, 1, "b") == free + loaded + modest
        assert self.yielding(Purpose.START, 1) == free + loaded + modest + submitted


def test_after_any_commands_claims_yield_as_in_the_model():
    holds(Device, steps=30)


def test_the_model_finds_an_eviction_by_id(monkeypatch):
    monkeypatch.setattr("mesh.daemon.jobs.memory._order", lambda claim, _: (claim.priority, claim.is_pinned))
    finds_a_bug(Device)


@pytest.mark.parametrize(("limits", "evicts"), [([0, 0, 1], True), ([100, 100], True), ([0, 99], False), ([1], False)])
def test_a_replica_evicts_only_for_a_queue_of_callers_whose_quotas_cover_it(limits, evicts):
    assert (replica_purpose([Quota(memory_bytes=each) for each in limits], 100) is Purpose.OPTIONAL) == evicts


@pytest.mark.parametrize(("members", "guests", "adds"), [(0, 12, False), (1, 12, False), (2, 12, True), (1, 0, True)])
def test_a_queue_that_guests_make_starts_no_replica(members, guests, adds):
    assert may_add_replica([Quota()] * members + [Quota.of_guest()] * guests) == adds
