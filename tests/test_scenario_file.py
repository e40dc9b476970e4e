"""The scenario file: the values that it gives, its defaults, and one line for each mistake."""

import json
import math
import re
import tomllib
from pathlib import Path

import pytest

from mesh.errors import ConfigError
from mesh.scenarios import build_scenario, read_scenario
from mesh.scenarios.reader import MAX_DRILL_FILE_BYTES, open_scenario
from simulations.latency import load_rtt
from tests.support.cli.plan_files import MODEL
from topology.files.cluster import cluster_document, read_cluster
from topology.scenario import FaultAction, ScenarioLoad, TimedFault

EXAMPLE = Path(__file__).parents[1] / "examples" / "three-regions.toml"
DOCUMENT = tomllib.loads(EXAMPLE.read_text())


def example(**keys):
    return build_scenario(DOCUMENT | keys)


def first(key, **changes):
    """The example's list `key`, with changes to its first entry."""
    return {key: [DOCUMENT[key][0] | changes, *DOCUMENT[key][1:]]}


def fault(**keys):
    return {"faults": [{"at": "1 min", **keys}]}


def links_of(scenario):
    return {(link.source, link.target): link for link in scenario.snapshot.links}


def test_the_example_gives_its_mesh_load_faults_and_expectations():
    scenario = read_scenario(EXAMPLE)
    dub, fra, office = scenario.snapshot.sites
    assert [device.name for device in dub.devices] == ["gpu0", "gpu1", "gpu2", "gpu3"]
    assert (fra.region, fra.local_bandwidth) == ("eu-central-1", 240e9)
    assert (office.disk.spare_room_bytes, office.disk.hub_bandwidth) == (250e9, 62.5e6)
    links = links_of(scenario)
    assert (links["office", "fra"].rtt_s, links["office", "fra"].bandwidth) == (0.088, 6.25e6)
    assert (links["fra", "office"].bandwidth, links["dub", "fra"].bandwidth) == (62.5e6, 125e6)
    assert scenario.loads == (ScenarioLoad("office", "llama-3-70b", 2000, 200, 2 / 60),)
    assert scenario.faults[1] == TimedFault(FaultAction.LOSE, "eu-central-1", ("fra",), 1800, 480)
    assert scenario.expectations == {"failed_requests": 0, "longest_pause": 60, "first_token_p95": 20}
    assert read_cluster(json.loads(json.dumps(cluster_document(scenario.snapshot))))[0] == scenario.snapshot


@pytest.mark.parametrize(("name", "encoding"), [("A.TOML", "utf-16"), ("a.toml.txt", "utf-8-sig"), ("a", "utf-8")])
def test_a_file_as_windows_saves_it_gives_the_same_scenario(tmp_path, name, encoding):
    (tmp_path / name).write_text(EXAMPLE.read_text(), encoding, newline="\r\n")
    assert read_scenario(tmp_path / name) == example()


PASTED = {
    "fence.toml": f"```toml\n{EXAMPLE.read_text()}```\n",
    "cr.toml": EXAMPLE.read_text().replace("\n", "\r"),
    "typography.toml": EXAMPLE.read_text().replace('= "fra"', "=\u00a0\u201cfra\u201d"),
    "quoted.toml": re.sub(r"= ([\d.]+)", r'= "\1"', EXAMPLE.read_text()),
    "loose.json": f'// mine\n{json.dumps(DOCUMENT)[:-1]}, "name": "a // b",}}',
}


@pytest.mark.parametrize("name", PASTED)
def test_a_pasted_or_loosely_edited_file_gives_the_same_scenario(tmp_path, name):
    (tmp_path / name).write_text(PASTED[name], "utf-8")
    assert read_scenario(tmp_path / name) == example()


@pytest.mark.parametrize("text", ["90 min", "1.5h", "1h30m", "1 Hour 30 minutes", "5400\N{NO-BREAK SPACE}s"])
def test_a_time_may_be_written_in_many_ways(text):
    assert example(duration=text).duration_s == 5400


@pytest.mark.parametrize("text", ["6/min", "0.1 / s", "360 per hour", "1 every 10 s", "6 rpm", "6 requests a minute"])
def test_a_rate_of_requests_may_be_written_in_many_ways(text):
    assert example(**first("load", requests=text)).loads[0].requests_per_s == pytest.approx(0.1)


@pytest.mark.parametrize(
    "devices", ["2x7900 XTX", ["RX 7900 XTX x2"], ["2 \u00d7 rx 7900 xtx"], [{"type": "7900 XTX", "count": 2}]]
)
def test_a_count_of_devices_may_be_written_in_many_ways(devices):
    assert example(**first("sites", devices=devices)) == example(**first("sites", devices=["RX 7900 XTX"] * 2))


def test_overrides_change_a_named_device_and_its_times_of_layers():
    changed = {"type": "L4", "name": "gpu0", "memory": "10 GiB", "memory_bandwidth": "100 GB/s"}
    plain, slow = example(**first("sites", devices=["L4", changed])).snapshot.sites[1].devices
    assert (plain.name, slow.name, slow.free_bytes, slow.flops) == ("gpu1", "gpu0", 10 << 30, plain.flops)
    assert slow.decoding["bfloat16"].bandwidth == pytest.approx(100e9)


@pytest.mark.parametrize(
    ("keys", "figures"),
    [
        ({"rtt": "30 ms"}, (0.03, 6.25e6, "")),
        ({"bandwidth": "8 Mbps"}, (0.088, 1e6, "")),
        ({"bandwidth": "10 Gbit/s"}, (0.088, 6.25e6, "")),
        ({"interconnect": "Thunderbolt 5"}, (300e-6, 8e9, "")),
        ({"interconnect": "Thunderbolt 5", "rdma": True}, (50e-6, 8e9, "ucx")),
        ({"rdma": True, "bandwidth": "25 Gbit/s"}, (20e-6, 25e9 / 8, "ucx")),
    ],
)
def test_what_a_link_leaves_out_follows_from_its_cable_or_its_sites(keys, figures):
    link = links_of(example(links=[{"from": "fra", "to": "office", **keys}]))["office", "fra"]
    assert (link.rtt_s, link.bandwidth, link.transport) == figures


def test_a_site_without_a_location_or_a_link_stays_unconnected():
    assert not links_of(example(sites=[*DOCUMENT["sites"], {"name": "lab"}]))["lab", "fra"].reachable


def test_a_priced_site_keeps_spare_copies_only_if_it_says_so():
    sites = example(**first("sites", spare_weights=True)).snapshot.sites
    assert {site.name: site.disk.shares_spares for site in sites} == {"dub": False, "fra": True, "office": True}


@pytest.mark.parametrize(
    "target",
    [
        "fra-dub",
        "fra <-> dub",
        "fra->dub",
        "fra to dub",
        "fra/dub",
        ["fra", "dub"],
        {"from": "fra", "to": "dub"},
        "eu-central-1 - eu-west-1",
    ],
)
def test_a_link_may_be_named_in_many_ways(target):
    expected = TimedFault(FaultAction.CUT, "fra - dub", ("fra", "dub"), 60, math.inf, is_link=True)
    assert example(**fault(cut=target)).faults == (expected,)


@pytest.mark.parametrize(
    ("target", "hit"),
    [
        ("fra/gpu1", [(("fra",), "gpu1", False)]),
        ("Frankfurt", [(("fra",), "", False)]),
        (["fra", "dub"], [(("dub", "fra"), "", False)]),
        ("eu-* - us-east-1", [(("dub", "office"), "", True), (("fra", "office"), "", True)]),
    ],
)
def test_a_fault_hits_a_device_sites_or_links(target, hit):
    assert [(one.sites, one.device, one.is_link) for one in example(**fault(lose=target)).faults] == hit


def test_owner_load_and_duration_have_defaults_that_are_said():
    scenario = build_scenario({"sites": DOCUMENT["sites"], "jobs": [{"model": "llama-3-70b"}], **fault(lose="fra")})
    assert (scenario.jobs[0].owner, scenario.duration_s) == ("dub", 660)
    assert scenario.loads == (ScenarioLoad("dub", "llama-3-70b", 512, 128, 2 / 60),)
    said = "\n".join(scenario.assumptions)
    assert "owner of llama-3-70b is dub" in said and "2 requests a minute from dub" in said and "is 11 min" in said


def test_a_model_is_found_beside_the_file_and_lies_at_its_sites(tmp_path):
    (tmp_path / "own.json").write_text(json.dumps(MODEL))
    jobs = [{"model": "own.json", "weights_at": "dub", "load_tokens_per_s": 64, "positions": 900}]
    (tmp_path / "mesh.json").write_text(json.dumps({"sites": DOCUMENT["sites"], "jobs": jobs}))
    scenario = read_scenario(tmp_path / "mesh.json")
    assert scenario.jobs[0].source == str(tmp_path / "own.json")
    assert [[copy.layers for copy in site.disk.copies] for site in scenario.snapshot.sites] == [[((0, 80),)], [], []]
    assert scenario.loads == (ScenarioLoad("dub", "own", 900, 128, 0.5),)


def test_what_was_assumed_of_many_sites_is_brief():
    sites = [{"name": f"s{n}", "location": ("eu-west-1", "us-east-1")[n % 2], "devices": "2 x L4"} for n in range(60)]
    said = "\n".join(build_scenario({"sites": sites}).assumptions)
    assert "2 to 80 ms for 1,770 pairs" in said and len(said) < 300


MISTAKES = [
    ({"fault": []}, "fault: unknown key: did you mean 'faults'?"),
    ({"duration": 45}, "duration: must be a time with its unit"),
    ({"duration": "1,5 h"}, "a point before decimals"),
    ({"duration": "8 days"}, "duration: must be at most 7 days"),
    ({"duration": "30 min"}, "faults[1].at: is not before the end"),
    ({"expect": {"longest_pase": "1 s"}}, "expect.longest_pase: unknown key: did you mean 'longest_pause'?"),
    ({"expect": {"duration": "1 h"}}, "goes before the file's first table"),
    ({"sites": [{"name": f"s{n}"} for n in range(501)]}, "sites: a drill has at most 500 sites"),
    ({"sites": [{"name": f"s{n}", "devices": "256 x L4"} for n in range(99)]}, "at most 10,000 devices"),
    (first("sites", name="my lab"), "sites[0].name: a peer refuses 'my lab'"),
    (first("sites", gpus=["L4"]), "sites[0].gpus: unknown key: did you mean 'devices'?"),
    (first("sites", location="eu-centrl-1"), "did you mean 'eu-central-1'?"),
    (first("sites", devices=["RTX 4O90"]), "RTX 4090"),
    (first("sites", devices=["1000000 x H100"]), "sites[0].devices[0]: the count must be from 1 to 256"),
    (first("sites", devices=[{"type": "L4", "memry": "1 GB"}]), "did you mean 'memory'?"),
    (first("sites", devices=[{"name": "a"}]), "sites[0].devices[0].memory: is missing"),
    (first("sites", interconnect="NVLnk"), "did you mean 'NVLink'?"),
    (first("sites", line="1 Gb"), "sites[0].line: must be a rate"),
    (first("sites", line={"dwn": "1 Gbps"}), "sites[0].line.dwn: unknown key: did you mean 'down'?"),
    (first("sites", disk=500), "sites[0].disk: must be a size"),
    (first("links", rtt_ms=3), "links[0].rtt: cannot stand beside rtt_ms"),
    (first("jobs", model="lama-3-70b"), "jobs[0].model: no model is called 'lama-3-70b': did you mean"),
    (first("jobs", strategy="tensor_parallel"), "did you mean 'tensor_parallelism'?"),
    (first("jobs", constraints={"contxt": 1}), "jobs[0].constraints: unknown constraint 'contxt'"),
    (first("jobs", constraints={"context": 10**6}), "jobs[0].constraints.context: llama-3-70b allows at most 8192"),
    (first("jobs", weights_at=["ofice"]), "did you mean 'office'?"),
    ({"jobs": DOCUMENT["jobs"] * 2}, "load[0].job: must say which job is asked: 'llama-3-70b (1)', "),
    (first("load", prompt_tokens=8000), "load[0].prompt_tokens: a prompt of 8000 and an answer of 200 tokens exceed"),
    (first("load", requests="1000/s"), "load: a drill has at most 100,000 requests"),
    (first("load", prompt_tokens="2.000"), "load[0].prompt_tokens: should be a valid integer"),
    (first("load", streams=2), "load[0].streams: cannot stand beside requests"),
    ({"faults": DOCUMENT["faults"] * 501}, "faults: must have at most 1,000 entries"),
    (fault(), "faults[0]: has no action"),
    (fault(loose="fra"), "did you mean 'lose'?"),
    (fault(lose="fra", kill="dub"), "has both lose and kill"),
    (fault(lose="eu-central1"), "did you mean 'eu-central-1'?"),
    (fault(lose="fra/gpu2"), "faults[0].lose: fra has no device 'gpu2'"),
    (fault(cut="fra - dup"), "did you mean 'dub'?"),
    (fault(cut="fra - fra"), "no link joins fra and fra"),
    (fault(freeze="fra - dub"), "is a link, which takes one of lose, cut, slow"),
    (fault(drain="fra/gpu0"), "is a device"),
    (fault(slow="fra"), "needs slowdown"),
    (fault(slow="fra/gpu0", delay="5 ms"), "takes slowdown and no delay"),
    (fault(slow="fra - dub", slowdown=2), "has no devices for a slowdown"),
    (fault(lose="fra", loss="1 %"), "faults[0].loss: goes with slow"),
    ({"faults": [{"at": "2 s", "freeze": "fra"}, {"at": 0, "kill": "fra"}]}, "faults[0].freeze: fra is gone by then"),
]


@pytest.mark.parametrize(("keys", "says"), MISTAKES, ids=[says for _, says in MISTAKES])
def test_a_mistake_is_one_line_with_its_key(keys, says):
    with pytest.raises(ConfigError) as refusal:
        example(**keys)
    assert says in str(refusal.value) and "\n" not in str(refusal.value)


def test_the_limits_of_a_drill_do_not_hold_for_a_plan(tmp_path):
    path = tmp_path / "mesh.json"
    path.write_text(json.dumps({"sites": [{"name": "my lab"}], "jobs": [{"model": "llama-3-70b"}] * 33}))
    assert len(open_scenario(path).scenario.jobs) == 33
    with pytest.raises(ConfigError, match="at most 32 jobs"):
        read_scenario(path)
    with path.open("ab") as file:
        file.truncate(MAX_DRILL_FILE_BYTES + 1)
    with pytest.raises(ConfigError, match="more than 64 MiB"):
        read_scenario(path)


def test_a_named_drill_takes_the_round_trips_of_the_file():
    matrix = load_rtt(EXAMPLE)
    assert (matrix.names, matrix.rtt_ms[0].tolist()) == (("fra", "dub", "office"), [0, 24, 88])
