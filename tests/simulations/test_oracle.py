"""The oracle finds what an operator would: a job that its hardware could have served sooner, and a false promise."""

import json
from contextlib import closing
from pathlib import Path

import pytest
import trio

import simulations
from mesh.protocol.survival import SiteLoss, Survival
from simulations.peers.oracle.finding import PROMISE, WAIT
from simulations.peers.oracle.ways_back import Demand, WaysBack
from simulations.peers.tokens import CRASHES
from simulations.peers.virtual.process import deterministic
from simulations.peers.workers.floor import WorkerRegistry
from simulations.rehearsal.virtual import Simulation, simulate
from simulations.seeds.run import play

#: The scenarios of seeds that once showed a fault. `open` has the checks that still fail in them.
MENDED = [json.loads(line) for line in Path(__file__).with_name("mended.jsonl").read_text().splitlines()]


@pytest.mark.long
@pytest.mark.parametrize("seed", MENDED, ids=lambda seed: seed["case"])
def test_the_oracle_finds_nothing_new_when(seed):
    assert {wrong.check for wrong in play(seed["scenario"]).wrongs} <= set(seed.get("open", ()))


def two_sites(*faults):
    """The model's 21 GB begin on the two shards of "a", which has a third card. "b" has the file too."""
    sites = {"a": ["3 x RTX 4090"], "b": ["L4"], "home": []}
    job = {"model": "qwen3-32b:Q4_K_M", "owner": "home", "weights_at": ["a", "b"]}
    return simulations.build_scenario(
        {
            "duration": "6 s",
            "sites": [
                {"name": name, "location": "eu-central-1", "devices": own, "gpu_groups": False}
                for name, own in sites.items()
            ],
            "jobs": [{**job, "strategy": "tensor_parallelism", "constraints": {"shards": 2, "context": 512}}],
            "load": [{"requests": "12/min", "prompt_tokens": 10, "answer_tokens": 2}],
            "faults": [{"at": "3 s", **fault} for fault in faults],
        }
    )


@pytest.mark.parametrize(
    ("fault", "words", "seconds"),
    [
        ({"lose": "b"}, "the loaded ring on a/gpu0, a/gpu1", 0),
        ({"lose": "a/gpu1"}, "the workers that can stay on a/gpu0, a/gpu2", 10.4),
        ({"freeze": "a/gpu1", "for": "9 s"}, "the workers that can stay on a/gpu0, a/gpu1", 10.4),
        ({"drain": "a"}, "the loaded ring on a/gpu0, a/gpu1", 0),
        ({"freeze": "a", "for": "9 s"}, "a load from disk on b/gpu0", 20.9),
        ({"action": "suspend", "sites": ["a"], "for": "9 s"}, "a load from disk on b/gpu0", 20.9),
        ({"action": "flap", "sites": ["a"]}, "a load from disk on b/gpu0", 20.9),
        ({"lose": "a"}, "a load from disk on b/gpu0", 20.9),
        ({"cut": "home"}, "no way", float("inf")),
    ],
    ids=str,
)
def test_the_quickest_way_follows_from_what_truly_works(fault, words, seconds):
    scenario = two_sites(fault)
    with deterministic(0), closing(Simulation(scenario)) as run:
        run.prepare()
        history = run.oracle.run
        run.injector.begin(scenario.faults[0])
        history.look()
        (job,) = history.jobs.values()
        way = WaysBack(history.state(job), job.costs, job.rings, {}).quickest(Demand("home"))
    assert (way.words, way.seconds) == (words, pytest.approx(seconds, rel=0.02))


@pytest.mark.parametrize(("promised_s", "told"), [(1.0, "has waited 12 s"), (20.0, None), (200.0, "answered within")])
@pytest.mark.parametrize("lasting", [{}, {"for": "2 min"}], ids=["for good", "for a while"])
def test_a_promise_that_is_off_either_way_is_found(promised_s, told, lasting, monkeypatch):
    honest = Survival.of
    monkeypatch.setattr(Survival, "of", lambda losses, *spares: honest([SiteLoss("a", promised_s)], *spares))
    seen = simulate(two_sites({"lose": "a", **lasting}))
    found = [violation.what for violation in seen.violations if violation.check == PROMISE]
    assert [told in what for what in found] == ([True] if told else [])


@pytest.mark.parametrize("rebalance", [True, False])
def test_a_dead_worker_is_loaded_again_although_a_faster_site_could_fetch_the_model(rebalance):
    home = {"down": "300 Mbit/s", "up": "40 Mbit/s"}
    sites = [
        {"name": "a", "location": "eu-central-1", "devices": ["L4"], "line": home},
        {"name": "b", "location": "eu-central-1", "devices": ["H100"], "line": home},
    ]
    scenario = {
        "duration": "50 s",
        "sites": sites,
        "jobs": [
            {"model": "llama-3-8b:Q4_K_M", "owner": "a", "weights_at": ["a"], "constraints": {"rebalance": rebalance}}
        ],
        "load": [{"requests": "12/min", "prompt_tokens": 10, "answer_tokens": 2}],
        "faults": [{"at": "1 s", "action": "join", "sites": ["b"]}, {"at": "15 s", "kill": "a/gpu0"}],
    }
    assert not simulate(simulations.build_scenario(scenario)).violations


SMALL = {"model": "llama-3.2-3b:Q4_K_M", "weights_at": ["a", "a2", "b", "far"]}
#: When the job "chat" is hit, and for how long its new workers then do not start.
HIT_S, STALL_S = 14, 60


def regions(*faults, constraints=(), neighbour=False):
    """The job "chat" serves at "a", which shares a region with "a2". It can go on at "b", and has no use for "far"."""
    places = {"a": ("eu-central-1", ["H100"]), "a2": ("eu-central-1", []), "b": ("us-east-1", ["L4"])}
    places |= {"home": ("eu-west-3", []), "far": ("us-west-2", ["L4"] * neighbour)}
    chat = {**SMALL, "name": "chat", "owner": "home", "constraints": {"context": 512, **dict(constraints)}}
    code = {**SMALL, "model": "llama-3-8b:Q4_K_M", "name": "code", "owner": "far", "constraints": {"sites": ["far"]}}
    return simulations.build_scenario(
        {
            "duration": "45 s",
            "sites": [{"name": name, "location": where, "devices": own} for name, (where, own) in places.items()],
            "jobs": [chat, *[code] * neighbour],
            "load": [{"job": "chat", "from": "home", "requests": "12/min", "prompt_tokens": 10, "answer_tokens": 2}],
            "faults": [{"at": f"{HIT_S} s", **fault} for fault in faults],
        }
    )


@pytest.fixture(params=[STALL_S, 0], ids=["stalled", "prompt"])
def stall_s(request):
    return request.param


@pytest.fixture
def judge(stall_s, monkeypatch):
    """Plays a scenario in which the workers that "chat" starts after it is hit are `stall_s` late."""
    start, stall = WorkerRegistry.open_process, {"until_s": 0.0, "job": ""}

    async def start_late(floor, daemon, site, command, **pipes):
        await trio.sleep(max(0.0, stall["until_s"] - floor.network.clock.now_s) * (stall["job"] in command[-2]))
        return await start(floor, daemon, site, command, **pipes)

    def failed_checks(scenario, before=lambda run, job: None):
        with deterministic(0), closing(Simulation(scenario)) as run:
            run.prepare()
            stall.update(until_s=run.clock.now_s + HIT_S + stall_s, job=next(iter(run.oracle.run.names)))
            before(run, stall["job"])
            return {violation.check for violation in run.play().violations}

    monkeypatch.setattr(WorkerRegistry, "open_process", start_late)
    return failed_checks


LOST = {"lose": "a"}
GRAY = {
    "frozen": [{"freeze": "a", "for": "80 s"}],
    "suspended": [{"action": "suspend", "sites": ["a"], "for": "80 s"}],
    "beside a flapping site": [LOST, {"action": "flap", "sites": ["far"]}],
    "with a lagging owner": [LOST, {"action": "lag", "sites": ["home"], "strength": 0.1}],
}


@pytest.mark.parametrize("faults", GRAY.values(), ids=GRAY)
@pytest.mark.in_ci(rows=3)
def test_a_stall_is_found_during_a_gray_fault(faults, judge, stall_s):
    assert (WAIT in judge(regions(*faults))) == bool(stall_s)


def test_a_stall_is_found_while_faults_hit_another_job_and_make_it_load(judge, stall_s):
    kills = [{"at": f"{at_s} s", "kill": "far/gpu0", "for": "1 s"} for at_s in (20, 30, 40)]
    assert (WAIT in judge(regions(LOST, *kills, neighbour=True))) == bool(stall_s)


@pytest.mark.parametrize(("level", "lost"), [("region", "eu-central-1"), ("device", "a/gpu0")])
def test_a_stall_breaks_the_promise_of_a_goal(level, lost, judge, stall_s):
    scenario = regions({"lose": lost}, constraints={"survive": level, "max_pause_s": 20})
    assert (PROMISE in judge(scenario)) == bool(stall_s)


def test_a_stall_is_found_after_a_poison_prompt(judge, stall_s):
    def poison(run, job):
        async def ask(client):
            with trio.move_on_after(2):
                await (await client.job(job)).generate([100, CRASHES], max_tokens=5, ignore_eos=True)

        run.call(ask, "home")
        assert run.floor.poisoned_s

    assert (WAIT in judge(regions(), poison)) == bool(stall_s)


@pytest.mark.parametrize(("flapping", "is_excused"), [("home", True), ("far", False)])
def test_only_a_fault_that_touches_the_job_is_counted_as_an_excuse(flapping, is_excused):
    flap = {"action": "flap", "sites": [flapping], "strength": 1, "for": "16 s"}
    with deterministic(0), closing(Simulation(regions(LOST, flap))) as run:
        run.prepare()
        run.play()
        totals = run.oracle.waits.totals
    assert totals.waited_s and (totals.excused_s > 0) == is_excused
