"""Where a task runs: never where its data may not go, and of the rest where it ends earliest."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mesh.tasks.client.placement import DEFAULT_ESTIMATE_S, PREFERENCES, Datum, TaskDemand, TaskSite, place
from mesh.tasks.messages import Accelerator, Needs
from topology.network.paths import Path

GIB = 1 << 30
NAMES = ("ams", "fra", "nyc", "tok")
NEAR, FAR = Path(0.005, 1e9, 0.01), Path(0.1, 1e7, 0.2)
PATHS = {(one, other): NEAR if {one, other} <= {"ams", "fra"} else FAR for one in NAMES for other in NAMES}

gpus = st.builds(
    lambda gib, flops: Accelerator("gpu", gib * GIB, gib * GIB, flops), st.integers(1, 3), st.sampled_from((1e12, 1e15))
)
resources = st.sampled_from(((), (), (("fpga", 0.5),), (("fpga", 1.0), ("licence", 2.0))))
hosts = st.lists(
    st.builds(
        TaskSite,
        st.sampled_from(NAMES),
        cores=st.integers(1, 8),
        memory_bytes=st.integers(1, 8).map(lambda count: count * GIB),
        speed=st.floats(1e8, 1e11),
        price=st.floats(0, 10),
        accelerators=st.lists(gpus, max_size=2),
        resources=resources,
    ),
    unique_by=lambda host: host.name,
)
data = st.lists(st.builds(Datum, st.sampled_from(NAMES), st.integers(0, 10**10), st.booleans()), max_size=3)
demands = st.builds(
    TaskDemand,
    st.builds(
        Needs,
        st.integers(1, 8),
        st.integers(1, 8).map(lambda count: count * GIB),
        device_bytes=st.sampled_from((0, 0, GIB, 3 * GIB)),
        flops=st.sampled_from((0.0, 1e14)),
        resources=resources,
    ),
    data,
    st.none() | st.floats(1e6, 1e12),
    st.frozensets(st.sampled_from(NAMES), max_size=2),
    st.sampled_from(("", *NAMES)),
    st.sampled_from(PREFERENCES),
)


def _has(gpu, needs):
    return gpu.memory_bytes >= needs.device_bytes and gpu.flops >= needs.flops


@given(demands, hosts, st.lists(st.floats(0, 100), min_size=4, max_size=4))
def test_what_is_asked_for_holds_wherever_a_task_is_placed(demand, hosts, waits):
    chosen = place(demand, zip(hosts, waits, strict=False), PATHS)
    fits = [
        host
        for host in hosts
        if host.cores >= demand.needs.cpu
        and host.memory_bytes >= demand.needs.memory_bytes
        and (not demand.needs.device_bytes or any(_has(each, demand.needs) for each in host.accelerators))
        and all(dict(host.resources).get(name, 0) >= amount for name, amount in demand.needs.resources)
        and (not demand.sites or host.name in demand.sites)
        and all(datum.movable or datum.site == host.name for datum in demand.data)
    ]
    assert chosen in fits if fits else chosen is None


def test_data_that_may_not_move_decides_whatever_waits_there():
    demand = TaskDemand(Needs(), [Datum("tok", 1, movable=False)])
    there = [(TaskSite("ams", 8, GIB, 1e11), 0.0), (TaskSite("tok", 1, GIB, 1e9), 1e6)]
    assert place(demand, there, PATHS).name == "tok"
    assert place(demand, there[:1], PATHS) is None


@pytest.mark.parametrize(("size", "site"), [(1, "ams"), (10**10, "tok")])
def test_a_task_goes_to_its_data_if_that_would_travel_longer_than_the_task_waits(size, site):
    demand = TaskDemand(Needs(), [Datum("tok", size, movable=True)], operations=1e9)
    assert (
        place(demand, [(TaskSite("ams", 1, GIB, 1e9), 0.0), (TaskSite("tok", 1, GIB, 1e9), 60.0)], PATHS).name == site
    )


def test_the_faster_site_is_taken_and_of_equal_ones_the_cheaper():
    demand = TaskDemand(Needs(), operations=1e10)
    slow, fast = TaskSite("ams", 1, GIB, 1e9), TaskSite("fra", 1, GIB, 1e10, price=5.0)
    assert place(demand, [(slow, 0.0), (fast, 0.0)], PATHS) == fast
    cheap = fast._replace(name="nyc", price=1.0)
    assert place(demand, [(fast, 0.0), (cheap, DEFAULT_ESTIMATE_S * 1e-3)], PATHS) == cheap


def test_its_user_may_prefer_little_traffic_or_a_low_price():
    read = [Datum("tok", 10**6, movable=True), Datum("ams", 1, movable=True)]
    there = [(TaskSite("fra", 8, GIB, 1e12, price=2.0), 0.0), (TaskSite("tok", 1, GIB, 1e9, price=3.0), 9.0)]
    there.append((TaskSite("nyc", 1, GIB, 1e9, price=1.0), 9.0))
    found = {prefer: place(TaskDemand(Needs(), read, prefer=prefer), there, PATHS).name for prefer in PREFERENCES}
    assert found == {"time": "fra", "data": "tok", "price": "nyc"}


def test_near_a_site_that_runs_no_tasks_is_the_next_one():
    demand = TaskDemand(Needs(), near="ams")
    assert (
        place(demand, [(TaskSite("tok", 8, GIB, 1e12), 0.0), (TaskSite("fra", 1, GIB, 1e9), 9.0)], PATHS).name == "fra"
    )


def test_a_task_goes_to_the_fastest_accelerator_that_has_what_it_needs():
    def host(name, speed, *accelerators):
        return TaskSite(name, 8, 64 * GIB, speed, accelerators=accelerators)

    small, large = Accelerator("gpu0", 8 * GIB, 8 * GIB, 9e14), Accelerator("gpu0", 80 * GIB, 80 * GIB, 3e14)
    there = [(host("ams", 1e12), 0.0), (host("fra", 1e9, small), 0.0), (host("nyc", 1e9, large), 0.0)]
    for needs, site in (
        (Needs(device_bytes=GIB), "fra"),
        (Needs(device_bytes=20 * GIB), "nyc"),
        (Needs(device_bytes=GIB, flops=1e15), None),
    ):
        chosen = place(TaskDemand(needs, operations=1e15), there, PATHS)
        assert (None if chosen is None else chosen.name) == site


def test_a_task_pays_for_an_accelerator_only_if_it_needs_one():
    gpu = [Accelerator("gpu0", GIB, GIB, 1e12)]
    ams = TaskSite("ams", 8, GIB, 1e9, price=1.0, accelerators=gpu, device_prices=[("gpu0", 5.0)])
    there = [(ams, 0.0), (TaskSite("fra", 8, GIB, 1e9, price=2.0, accelerators=gpu), 0.0)]
    chosen = [place(TaskDemand(Needs(device_bytes=size), prefer="price"), there, PATHS).name for size in (0, GIB)]
    assert chosen == ["ams", "fra"]
