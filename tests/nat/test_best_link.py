"""Real peers that have a slow default route and a fast cable, all inside namespaces."""

import json
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

import psutil
import pytest

import mesh
from simulations.nat.internet import InternetAccess
from tests.support.e2e.small import write_gguf
from tests.support.nat.two_stages import READY_S, TOKENIZER, generate, hosts_of_workers, report

REAL = TOKENIZER.with_name("SmolLM2-135M-Instruct.Q4_1.gguf")
#: Rounding after a recovery changes a quantised model's prose, but not its counting.
COUNTING = "11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22,"
SLOW_MBPS = 20
PRIVATE, LINK_LOCAL = ("10.9.0.1/30", "10.9.0.2/30"), ("169.254.7.1/16", "169.254.7.2/16")
#: The ways to lose a cable: both ends see the carrier go, or packets vanish.
PULL = ["ip", "link", "set", "cable", "down"]
MUTE = ["nft", "table netdev t { chain c { type filter hook ingress device cable priority 0; policy drop; }; }"]


def slow(*machines):
    for machine in machines:
        machine.namespace.limit("eth0", SLOW_MBPS)
    return machines


def start(fleet, internet, cable, listen="0.0.0.0:7700", **at_b):
    router = internet.router()
    a, b = slow(router.machine(), router.machine())
    if cable:
        a.plug(b, "cable", *cable)
    fleet.add("a", a, listen=listen)
    fleet.add("b", b, listen=listen, **at_b)
    fleet.wait_connected()
    return a, b


def model_at_a(fleet, is_real=False):
    path = fleet.models("a") / "model.gguf"
    return str(shutil.copy(REAL, path) if is_real else write_gguf(path, TOKENIZER))


def submit(fleet, model, owner="a"):
    def ready(client):
        job = client.submit(model, "pipeline", {"sites": ["a", "b"], "stages": 2, "draft": "off"})
        job.wait(READY_S)
        assert sorted(job.plan.ring) == ["a", "b"]
        return job.id

    return fleet.call(owner, ready, timeout_s=READY_S + 30)


def received(fleet, site, interface):
    return fleet.call(site, lambda _: psutil.net_io_counters(pernic=True)[interface].bytes_recv)


def fetched(fleet, site):
    return sum(each.stat().st_blocks * 512 for each in fleet.data_dir(site).glob("weights/**/*") if each.is_file())


def wait_for_choice(fleet, interface="cable"):
    def is_chosen():
        return all((found := report(fleet, *ends)) and found.why.count(interface) == 2 for ends in ("ab", "ba"))

    fleet.wait(is_chosen, f"both have chosen {interface}")


def wait_for_planner(fleet, holds):
    def sees():
        links = [each for each in fleet.call("a", mesh.Mesh.topology).links if {each.source, each.target} == {"a", "b"}]
        return links and all(each.bandwidth_measured and holds(each.bandwidth / 125e3) for each in links)

    fleet.wait(sees, "the planner has the link's bandwidth")


def wait_for_ring(fleet, address):
    host = address.partition("/")[0]
    fleet.wait(lambda: {each.removeprefix("::ffff:") for each in hosts_of_workers(fleet, "a")} == {host}, f"on {host}")


def answer_through(fleet, job, fault, count):
    """The tokens of an answer at `b`, where the command `fault` runs after the first of them."""

    def ask(client):
        tokens, times = [], []
        for chunk in client.job(job).stream(COUNTING, max_tokens=count, ignore_eos=True):
            tokens += chunk.token_ids
            if not times:
                subprocess.run(fault, check=True)
            times.append(time.monotonic())
        return tokens, max(after - before for before, after in pairwise(times))

    tokens, pause_s = fleet.call("b", ask)
    print(f"the answer paused for {pause_s:.1f} s")
    return tokens


@pytest.mark.parametrize(
    ("cable", "fault", "is_real"),
    [
        pytest.param(LINK_LOCAL, PULL, False, id="tiny"),
        pytest.param(PRIVATE, MUTE, True, id="real"),
    ],
)
@pytest.mark.long
def test_a_job_takes_the_fast_link_unasked_and_survives_its_loss(internet, fleet, cable, fault, is_real):
    _, b = start(fleet, internet, cable)
    wait_for_choice(fleet)
    wait_for_planner(fleet, lambda mbps: mbps > 2 * SLOW_MBPS)
    [path] = json.loads(fleet.run("b", "reach", "--json").stdout)["paths"]
    assert path["why"].startswith("their best link: a's cable (")

    before = received(fleet, "b", "eth0")
    job = submit(fleet, model_at_a(fleet, is_real))
    assert not is_real or received(fleet, "b", "eth0") - before < fetched(fleet, "b") / 4
    assert hosts_of_workers(fleet, "a") == {cable[1].partition("/")[0]}

    if is_real:
        expected = answer_through(fleet, job, ["true"], 48)
        assert answer_through(fleet, job, fault, 48) == expected
    else:
        assert len(answer_through(fleet, job, fault, 200)) == 200
    wait_for_ring(fleet, b.host)
    wait_for_planner(fleet, lambda mbps: mbps < 2 * SLOW_MBPS)
    assert "cable" not in report(fleet, "a", "b").why


@pytest.mark.long
def test_a_running_job_moves_to_a_cable_that_is_plugged_in_and_has_only_ipv6(internet, fleet):
    a, b = start(fleet, internet, None, listen="[::]:7700")
    job = submit(fleet, model_at_a(fleet))
    expected = generate(fleet, "b", job, 12)
    a.plug(b, "cable", "fe80::1/64", "fe80::2/64")
    wait_for_ring(fleet, "fe80::2")
    assert generate(fleet, "b", job, 12) == expected


@pytest.mark.long
def test_weights_arrive_although_their_link_is_lost_on_the_way(internet, fleet):
    a, b = start(fleet, internet, PRIVATE)
    wait_for_choice(fleet)
    a.namespace.limit("cable", 2)
    with ThreadPoolExecutor(1) as thread:
        job = thread.submit(submit, fleet, model_at_a(fleet, is_real=True))
        fleet.wait(lambda: fetched(fleet, "b") > 1 << 20, "weights are on their way")
        b.namespace.ip("link set cable down")
        assert len(generate(fleet, "b", job.result(), 4)) == 4


@pytest.mark.long
def test_sites_that_would_be_relayed_take_their_cable(internet, fleet):
    a, b = (internet.machine(InternetAccess.SYMMETRIC) for _ in "ab")
    a.plug(b, "cable", *PRIVATE)
    fleet.add("hub", hub := internet.machine(), device=["none"])
    fleet.add("a", a, mdns=False)  # by which they might find the cable for their tunnel
    fleet.add("b", b, mdns=False)
    fleet.wait_connected()
    wait_for_choice(fleet)
    job = submit(fleet, model_at_a(fleet))
    wait_for_ring(fleet, PRIVATE[1])
    assert len(answer_through(fleet, job, PULL, 200)) == 200
    wait_for_ring(fleet, hub.host)


@pytest.mark.long
def test_of_three_cables_the_fastest_that_is_not_left_out_is_taken_and_a_slower_one_never(internet, fleet):
    a, b = start(fleet, internet, None, exclude_interfaces=["wwan*"])
    for number, (name, mbps) in enumerate({"wwan0": 1000, "modem": 2, "cable": 100}.items()):
        a.plug(b, name, f"10.9.{number}.1/30", f"10.9.{number}.2/30")
        a.namespace.limit(name, mbps)
        b.namespace.limit(name, mbps)
    wait_for_choice(fleet)
    b.namespace.ip("link set cable down")
    fleet.wait(lambda: "best link" not in report(fleet, "a", "b").why, "they take the usual path")
    assert received(fleet, "a", "wwan0") == 0


@pytest.mark.long
def test_a_link_local_address_is_not_dialled_on_another_link(internet, fleet):
    a, b = start(fleet, internet, None, mdns=False)
    printer = internet.machine()
    a.plug(printer, "usb", "169.254.8.1/16", LINK_LOCAL[1])
    a.plug(b, "cable", *LINK_LOCAL)
    wait_for_choice(fleet)
    counters = subprocess.check_output([*printer.namespace.prefix, "cat", "/proc/net/snmp"], text=True)
    names, values = (line.split() for line in counters.splitlines() if line.startswith("Tcp:"))
    assert values[names.index("InSegs")] == "0"
