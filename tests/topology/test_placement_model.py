"""While sites and constraints change, plans, successors and disks stay where a small model of the rules allows."""

from collections import Counter
from dataclasses import replace
from itertools import combinations

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from mesh.daemon.owner.succession.order import successors
from tests.support.stateful import finds_a_bug, holds
from tests.support.topology.meshes import TOY, cpu, mesh, site
from topology import Constraints, partition
from topology.placement import StageTrust, disk_sites, is_confined, placement, to_leave

ORIGIN, *OTHERS = NAMES = "abcd"
CHOICES = [
    ("private", True),
    ("trusted_sites", ["b"]),
    ("trusted_sites", ["a", "c"]),
    ("trusted_only", True),
    ("sites", ["a", "b", "c"]),
    ("exclude_sites", ["d"]),
    ("regions", ["EU-*"]),
    ("exclude_regions", ["us*"]),
    ("disk_cache", False),
]
PLANS = Counter()


class Cluster(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.sites = {name: site(name, cpu(speed=1e6 * 2**at), region="eu-west") for at, name in enumerate(NAMES)}
        self.asked = {}

    @property
    def snapshot(self):
        return mesh(list(self.sites.values()), {f"{one}-{other}": 1 for one, other in combinations(NAMES, 2)})

    def excluded(self):
        asked = self.asked
        return {
            name
            for name, each in self.sites.items()
            if (name == "d" and asked.keys() & {"sites", "exclude_sites"})
            or ("regions" in asked and each.region != "eu-west")
            or ("exclude_regions" in asked and each.region == "us")
            or ("trusted_only" in asked and not each.trusted)
        }

    def holders(self):
        return {name for name, each in self.sites.items() if not each.drained} - self.excluded()

    def readers(self):
        return self.holders() & set(ORIGIN if "private" in self.asked else self.asked.get("trusted_sites", NAMES))

    def early(self):
        return self.holders() & (self.readers() | set(self.asked.get("trusted_sites", ())))

    @initialize(choice=st.sampled_from(CHOICES))
    def begin(self, choice):
        self.submit([choice])

    @rule(choices=st.lists(st.sampled_from(CHOICES), max_size=3))
    def submit(self, choices):
        self.asked = dict(choices)

    @rule(name=st.sampled_from(OTHERS), flag=st.sampled_from(["trusted", "drained"]))
    def mark_or_drain(self, name, flag):
        self.sites[name] = replace(self.sites[name], **{flag: not getattr(self.sites[name], flag)})

    @rule(name=st.sampled_from(OTHERS), region=st.sampled_from(["us", "", "eu-west"]))
    def move(self, name, region):
        self.sites[name] = replace(self.sites[name], region=region)

    @invariant()
    def all_who_ask_get_the_answer_of_the_model(self):
        snapshot, asked = self.snapshot, Constraints.parse(self.asked)
        holders, readers = self.holders(), self.readers()
        assert placement(snapshot, asked, ORIGIN) == (holders, holders, readers)
        assert placement(snapshot, asked, ORIGIN, states_have_tokens=True).states == self.early()
        assert disk_sites(holders, asked, ORIGIN) == (readers if asked.disk_cache else set())
        assert to_leave(NAMES, snapshot, asked, lambda name: self.sites[name].trusted).keys() == self.excluded()
        assert set(successors("job", ORIGIN, Constraints.parse(self.asked), snapshot)) <= readers - {ORIGIN}
        assert is_confined(asked) == bool(self.asked.keys() - {"disk_cache"})


class PlannedCluster(Cluster):
    @rule(shape=st.sampled_from([{}, {"stages": 3}, {"standbys": 1}, {"replicas": 2}]))
    def plan(self, shape):
        layers = {"trusted_layers": 2} if self.asked.keys() & {"private", "trusted_sites"} else {}
        if not self.readers():
            return
        if len(self.readers()) < 2 or len(self.holders()) < 3:
            shape = {}  # explaining a refusal takes seconds
        plan = partition(self.snapshot, TOY, self.asked | shape | layers, strategy="pipeline", origin=ORIGIN)
        PLANS[self.readers() != set(NAMES)] += 1
        rings = [plan.stages, *(each.stages for each in plan.replicas)]
        placed = [(stage.rank0.site, stage) for ring in rings for stage in ring]
        for name, stage in placed + [(each.site, plan.stages[each.stage]) for each in plan.standbys]:
            is_end = stage.start == 0 or stage.end == TOY.layers
            assert name in (self.readers() if is_end else self.early() if stage.start < 2 else self.holders())


def test_nothing_of_a_job_goes_where_its_constraints_forbid():
    holds(Cluster)
    holds(PlannedCluster, examples=15, steps=10)
    assert PLANS[True]


def test_the_model_finds_a_last_stage_at_any_site(monkeypatch):
    monkeypatch.setattr(StageTrust, "may_end", lambda self, sites: True)
    finds_a_bug(Cluster)
