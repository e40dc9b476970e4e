"""A real site trains on two devices with FSDP2, as one member of the rounds."""

import psutil
import pytest

import mesh
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, NO_PROBES, device
from tests.support.e2e.sharded import LOAD_S, PROGRAM, check_equal, checkpoint, train, until


@pytest.fixture(scope="module")
def fleet():
    sites = [SiteSpec("a", device("600MiB", 2)), SiteSpec("b", device("600MiB"))]
    with Fleet(sites, settings={"training": "on", **NO_PROBES}) as fleet:
        wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)
        yield fleet


def test_two_devices_equal_one_with_the_doubled_batch_also_after_a_resume(fleet):
    sharded, single = train(fleet, "a", 2), train(fleet, "a", 4, devices=1)
    check_equal(fleet, "a", sharded, single)
    # 12 steps are one pass over the data, so both begin at its first row again.
    resumed = [
        train(fleet, "a", 2, resume=sharded.id, rounds=4),
        train(fleet, "a", 4, resume=single.id, rounds=4, devices=1),
    ]
    check_equal(fleet, "a", *resumed)


@pytest.mark.long
def test_so_they_do_when_sites_take_every_step_together(fleet):
    more = {"function": "with_adagrad", "strategy": "data_parallel"}
    check_equal(fleet, "a", train(fleet, "a", 2, **more), train(fleet, "a", 4, devices=1, **more))


@pytest.mark.long
def test_a_lost_device_costs_the_others_nothing_and_its_site_comes_back(fleet, tmp_path):
    data = tmp_path / "data"
    data.write_bytes(PROGRAM.read_bytes())
    data = dict.fromkeys("ab", f"2 {data}")
    job = train(fleet, "b", 2, "names_its_processes", data=data, rounds=100_000, strategy="sparse")
    before = until(job, lambda now: len(now.took_part or ()) == 2)
    assert before.site_devices == {"a": ["cpu0", "cpu1"], "b": ["cpu0"]}
    first, second = (psutil.Process(int((tmp_path / f"pid-{rank}").read_text())) for rank in (0, 1))
    hosts = {each.laddr.ip for rank in (first, second) for each in rank.net_connections() if each.status == "LISTEN"}
    assert hosts == {"127.0.0.1"}
    second.kill()
    alone = until(job, lambda now: now.sites == ("b",) and set(now.took_part) == {"b"})
    back = until(job, lambda now: len(now.took_part) == 2)
    assert before.round < alone.round < back.round and back.site_devices == before.site_devices
    assert not first.is_running() and not back.warnings
    job.cancel()


@pytest.mark.long
def test_a_program_that_cannot_be_sharded_trains_on_one_device_and_says_why(fleet):
    jobs = {
        "keeps a reference of its own to the parameter rare": train(fleet, "a", 2, "keeps_a_parameter"),
        "runs different layers for different batches": train(fleet, "a", 2, "skips_a_layer_later"),
    }
    for why, job in jobs.items():
        progress = job.wait(LOAD_S).progress()
        assert (progress.round, progress.site_devices) == (3, {"a": ["cpu0"]})
        assert progress.warnings[0].startswith("a trains on one of its 2 devices: ") and why in progress.warnings[0]
    with pytest.raises(mesh.RequestError, match=r"parameter rare \(on 2 devices, because none has 700 MiB free\)"):
        train(fleet, "a", 2, "keeps_a_parameter", memory="700MiB").wait(LOAD_S)


@pytest.mark.long
@pytest.mark.parametrize("lora", [2, 0])
def test_a_model_that_only_both_devices_hold_is_tuned_and_published(fleet, tiny, lora):
    # Each job draws its own adapters and batches. What six steps gain is within that noise.
    options = {"rounds": 2, "steps": 20, "batch": 2, "context": 16, "held_out": 0.05, "learning_rate": 0.01}
    job = mesh.train(model=tiny, data=PROGRAM, lora=lora, memory="700MiB", peer=fleet.address("a"), **options)
    progress = job.wait(LOAD_S).progress()
    assert progress.site_devices == {"a": ["cpu0", "cpu1"]} and progress.tokens == 2 * 20 * 2 * 2 * 16
    assert progress.held_out_loss < progress.held_out_history[0][1]
    assert any("lora_B" in name for name in checkpoint(fleet, "a", job)) == bool(lora)
    assert job.publish(f"both-{lora}").startswith("root:")
