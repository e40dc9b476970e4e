"""The oracle finds what an operator would: a job that its hardware could have served sooner, and a false promise."""

from contextlib import closing

import pytest

import simulations
from mesh.protocol.survival import SiteLoss, Survival
from simulations.peers.oracle.finding import PROMISE
from simulations.peers.oracle.true_state import TrueState
from simulations.peers.oracle.ways_back import Demand, WaysBack
from simulations.peers.virtual.process import deterministic
from simulations.rehearsal.virtual import Simulation, simulate
from simulations.seeds.meshes import draw_mesh
from simulations.seeds.run import play


@pytest.mark.long
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(99, id="the owner of replicas is lost"),
        pytest.param(274, id="only a shorter context fits"),
        pytest.param(710024, id="a dead device has the weights"),
        pytest.param(710030, id="a client can reach only the lost site"),
        pytest.param(710014, id="a successor inherits a loading replacement"),
        pytest.param(710046, id="a partition heals, and the side with the whole context yields"),
        pytest.param(730002, id="a delegation comes after the death of its worker"),
        pytest.param(730035, id="a site is back before its new relay is known"),
        pytest.param(730021, id="a site is back before its replacement begins to load"),
        pytest.param(740002, id="a poisoned step waits for a lost shard before it crashes"),
        pytest.param(740062, id="a fault follows a move within a second"),
        pytest.param(740070, id="a partition heals, and the side that waits is about to yield"),
        pytest.param(740071, id="a line proves slow, and a shorter context is on a disk"),
        pytest.param(740093, id="a device with all weights is back while a faster site has fetched a few"),
        pytest.param(740100, id="a successor's call is quicker than the gossip of its claim"),
        pytest.param(740105, id="a successor wakes, and only its own site accepts its claim"),
        pytest.param(740107, id="the longest context that is left needs a transfer"),
        pytest.param(740142, id="the standbys of a stage of shards are on another continent"),
        pytest.param(740152, id="another job takes the memory of a fallback plan"),
        pytest.param(750027, id="a site is back with an empty disk, and another downloads faster"),
        pytest.param(750056, id="the dead device of a standby is faster than the ring's"),
        pytest.param(750061, id="a goal is met only with the standby where the best ring would be"),
        pytest.param(730069, id="a mirror is chosen just after a recovery"),
        pytest.param(740069, id="the target of a move is silent while it loads"),
        pytest.param(760015, id="the whole context fits only shards across an ocean"),
        pytest.param(760047, id="two owners hear of each other's outdated claims"),
        pytest.param(770027, id="an owner and a successor wake at once"),
        pytest.param(770053, id="a successor wakes beside an owner that lives"),
        pytest.param(770130, id="a loading mirror is released twice"),
        pytest.param(770203, id="a worker dies, and a faster site lacks the weights"),
        pytest.param(770289, id="a third owner asks for parked workers"),
        pytest.param(770323, id="a worker dies on a site that is leaving"),
        pytest.param(770349, id="a goal is unmet while its standbys load"),
        pytest.param(770403, id="a host still listens to a suspended owner"),
        pytest.param(770480, id="a ring leaves devices that another ring would take"),
        pytest.param(770490, id="a standby's site has owned the job for a moment"),
        pytest.param(770538, id="a successor has the loaded workers that the owner was replacing"),
        pytest.param(770602, id="gossip shows no room for a second after an outage"),
        pytest.param(770605, id="an owner yields just after it has deployed"),
        pytest.param(770609, id="a site is lost while spare copies travel, and the owner has the file"),
        pytest.param(770781, id="a site leaves, and the next ring would need the standby's device"),
        pytest.param(770802, id="a successor asks for workers, and does not take over"),
        pytest.param(730052, id="the only ring that serves follows load, beside another ring's parked worker"),
        pytest.param(780031, id="a ring moves back to a site that has returned"),
        pytest.param(780058, id="a further ring needs the layers that other workers have just had"),
        pytest.param(780166, id="a new standby would take the memory of another job's fallback plan"),
        pytest.param(780182, id="a crash interrupts a move, which is then repeated"),
        pytest.param(780241, id="a ring is added where a former owner had one"),
        pytest.param(780251, id="another job needs the memory of one of two parked workers"),
        pytest.param(780259, id="a successor counts the owner's last epoch again"),
        pytest.param(780218, id="a GPU group shrinks its caches while it loads"),
        pytest.param(780304, id="a job that minimises cost has its weights only at a rented site"),
        pytest.param(780352, id="long prompts queue up at the slow ring that is left"),
        pytest.param(780384, id="a worker gets a smaller shard while it loads a large one"),
        pytest.param(770697, id="an overloaded Mac is the only ring that is left"),
        pytest.param(780442, id="two workers on different devices are killed while they load"),
        pytest.param(780452, id="twenty prompts have queued up during a load"),
        pytest.param(780474, id="a transfer is replaced by another, long after a device has failed"),
        pytest.param(780731, id="the first job's load leaves the second job no place"),
        pytest.param(780735, id="two owners and two rings all choose one device"),
        pytest.param(780558, id="a ring waits for the memory of its sibling's worker"),
        pytest.param(780837, id="an owner waits for the memory of its rival's worker"),
        pytest.param(780927, id="a GPU group would take a dead GPU again"),
        pytest.param(780956, id="a group with a dead GPU has no room to load beside the ring"),
        pytest.param(781042, id="a site that cannot reach the hub gets a new address"),
        pytest.param(781050, id="a call fails once, and a faster site would have to load"),
        pytest.param(781089, id="an owner wakes beside its second successor"),
        pytest.param(781255, id="two jobs fall back to one disk"),
        pytest.param(781303, id="a site is lost during a move for speed"),
        pytest.param(781313, id="the former owner's claim ends before its successor's arrives"),
        pytest.param(781432, id="a successor is quicker than its claim to a retired worker"),
        pytest.param(781472, id="a call breaks long after a device has refused"),
        pytest.param(781485, id="the first owner succeeds its successor"),
        pytest.param(781649, id="a former owner takes over from a frozen successor"),
        pytest.param(781835, id="a small model loads beside a large one"),
        pytest.param(781842, id="a line is narrow for five seconds under a long prompt"),
        pytest.param(781866, id="the authority is back after all certificates have expired"),
        pytest.param(781886, id="a successor finds a further site gone, and has a standby"),
        pytest.param(781920, id="another job's GPU group evicts parked shards"),
        pytest.param(781935, id="a group would join a healthy GPU and a dead one"),
        pytest.param(782022, id="a host still listens to a successor that has yielded"),
        pytest.param(782024, id="a site is back while a longer context fetches its weights"),
        pytest.param(782222, id="a rival fences a worker that still loads"),
        pytest.param(782284, id="standbys are killed while they share a disk with a recovery"),
        pytest.param(782300, id="one of two shards has a standby in another region"),
        pytest.param(782319, id="the only relay is lost between a client and the ring"),
        pytest.param(782380, id="a stored job comes back at two sites"),
        pytest.param(782410, id="a goal no longer fits with the loads"),
        pytest.param(782446, id="a successor forms a GPU group where the owner had a worker on each GPU"),
        pytest.param(782510, id="a GPU group fails, and one GPU is faster than four shards"),
        pytest.param(782661, id="a GPU dies, and its neighbour holds its layers with a shorter context"),
        pytest.param(782681, id="a successor inherits a standby that loads, and the owner is back without workers"),
        pytest.param(710048, id="a job crawls while a GPU is doubted"),
        pytest.param(782729, id="a site is back without workers while its replacement loads"),
        pytest.param(783130, id="an owner restarts beside the loaded workers of a shorter context"),
        pytest.param(783263, id="an owner stays away for over a minute after an orderly stop"),
        pytest.param(783119, id="two replicas read the same weights at one site"),
        pytest.param(782428, id="a site and the hub together are no faster than the line"),
    ],
)
def test_the_oracle_finds_nothing_when(seed):
    assert not play(draw_mesh(seed, 4, 150.0)).wrongs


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
        ({"lose": "a"}, "a load from disk on b/gpu0", 20.9),
        ({"cut": "home"}, "no way", float("inf")),
    ],
    ids=str,
)
def test_the_quickest_way_follows_from_what_truly_works(fault, words, seconds):
    scenario = two_sites(fault)
    with deterministic(0), closing(Simulation(scenario)) as run:
        run.prepare()
        (job,) = (each.job for each in run.sites["home"].registry)
        run.injector.begin(scenario.faults[0])
        state = TrueState(run, job.id, run.injector.active, {})
        ways = WaysBack(state, scenario.snapshot, job.plan.model, [job.plan.stages], may_move=True, may_reshape=True)
        way = ways.quickest(Demand("home"))
    assert (way.words, way.seconds) == (words, pytest.approx(seconds, rel=0.02))


@pytest.mark.parametrize(("promised_s", "told"), [(1.0, "has waited 12 s"), (20.0, None), (200.0, "answered within")])
def test_a_promise_that_is_off_either_way_is_found(promised_s, told, monkeypatch):
    honest = Survival.of
    monkeypatch.setattr(Survival, "of", lambda losses, *spares: honest([SiteLoss("a", promised_s)], *spares))
    seen = simulate(two_sites({"lose": "a"}))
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
