"""Plans on slow lines: which links are encoded, and what prompts and drafts cost there."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from mesh.daemon.owner.planning.encodings import far_hops, slow_lossless_hop, with_former_codes
from mesh.daemon.owner.planning.first_links import measure
from tests.support.topology.meshes import SMOL, cpu, mesh, site
from topology import ConstraintError, Snapshot, partition
from topology.constraints import DEFAULT_CODE
from topology.model import Drafting, Format
from topology.network.paths import Path, Relay, relay_busy_s
from topology.snapshot import Decoding

Q4 = replace(SMOL, formats=(Format("q4_1", True, 2216448, 30081024, 30081024, 76032),))
HALF = replace(SMOL, formats=(Format("float16", True, 7082496, 56623104, 56623104, 76032),))
GGML = {f"ggml {name}": Decoding(5e-5, 0.0, 1e12, flops=1e14) for name in ("bfloat16", "q4_k")}
DEVICE, UP = cpu(memory=2**31, decoding=GGML), 2.5e6


def homes(bandwidth=UP, rtt_ms=30.0, **of_b):
    return mesh([site("a", DEVICE), site("b", DEVICE, **of_b)], {"a-b": rtt_ms}, bandwidth=bandwidth)


def split(snapshot, model=Q4, **asked):
    return partition(snapshot, model, {"stages": 2, "backend": "ggml", **asked})


def test_quantised_weights_are_encoded_on_a_slow_line_and_the_plan_says_so():
    plan = split(homes())
    assert [stage.code for stage in plan.stages] == [DEFAULT_CODE, ""]
    assert any(f"as {DEFAULT_CODE}" in line and "codes=lossless" in line for line in plan.why)
    assert plan.predicted.first_token_ms == pytest.approx(15 + 512e3 * SMOL.hidden / UP, rel=0.1)


@pytest.mark.parametrize(
    ("snapshot", "model", "asked"),
    [
        (homes(), HALF, {}),
        (homes(), Q4, {"codes": "lossless"}),
        (homes(), Q4, {"backend": "pytorch", "dtype": "float32"}),
        (homes(bandwidth=125e6), Q4, {}),
        (homes(rtt_ms=0.5), Q4, {}),
        (homes(lossless=True), Q4, {}),
        (homes(lossless=True), Q4, {"codes": DEFAULT_CODE}),
    ],
    ids=["unquantised", "forced", "exact", "fast", "busy loopback", "lossless site", "lossless site, asked"],
)
def test_other_links_stay_lossless(snapshot, model, asked):
    assert not split(snapshot, model, **asked).stages[0].code


def test_lossless_excludes_other_codes():
    with pytest.raises(ConstraintError, match="lossless beside"):
        split(homes(), codes=["lossless", "int8"])


@pytest.mark.parametrize("fast", "ab")
def test_rows_leave_the_site_with_the_faster_uplink(fast):
    links = tuple(replace(link, bandwidth=125e6) if link.source == fast else link for link in homes().links)
    first = split(replace(homes(), links=links)).stages[0]
    assert (first.rank0.site, first.code) == (fast, "")


def test_a_relays_limit_is_the_rate_of_the_pairs_that_it_relays():
    hub = replace(site("hub"), devices=(), relays=True, relay_bandwidth=UP)
    wide = mesh([*homes().sites, hub], {"a-hub": 15.0, "b-hub": 15.0})
    relayed = replace(wide, links=(*wide.links, *mesh([], {"a-b": 30.0}, reachable=False, via="hub").links))
    assert Snapshot.from_dict(relayed.to_dict()) == relayed
    assert split(relayed).predicted.first_token_ms == pytest.approx(split(homes()).predicted.first_token_ms, rel=0.01)


def test_hops_share_their_relays_limit_and_its_uplink():
    def busy_s(relay):
        paths = dict.fromkeys([("a", "b"), ("b", "c")], Path(0, 1, 0, relay=relay)) | {("hub", "a"): Path(0, 10, 0)}
        return relay_busy_s(paths, list(paths), [10] * 3)

    assert [busy_s(each) for each in (None, Relay("hub", 10, 1), Relay("hub", 10, 99))] == [0, 20, 3]


def test_drafts_give_no_more_tokens_than_the_line_carries_rows():
    model = replace(Q4, drafting=Drafting("small", 1000, 1, 0.8))
    slow, fast = (split(homes(rate), model).predicted for rate in (5e4, 125e6))
    assert slow.drafted_tokens_per_s < 5e4 / SMOL.hidden < fast.drafted_tokens_per_s


def test_answers_under_way_keep_the_encoding_of_each_cut_that_stays():
    coded, plain = split(homes()), split(homes(), codes="lossless")
    assert with_former_codes(plain, coded, homes()).stages == coded.stages
    kept = with_former_codes(coded, plain, homes())
    assert kept.stages == plain.stages and not any(DEFAULT_CODE in line for line in kept.why)
    assert with_former_codes(plain, coded, homes(lossless=True)).stages == plain.stages


def test_a_link_that_turns_out_slow_is_noticed():
    plan = split(homes(125e6))
    assert slow_lossless_hop(plan, homes()) == "the link from {} to {}".format(*plan.ring)
    assert not slow_lossless_hop(plan, homes(125e6)) and not slow_lossless_hop(split(homes()), homes())


async def test_a_first_plan_has_its_unknown_links_measured_once(autojump_clock):
    plan, asked = split(homes(125e6)), []

    async def probe(target, backends):
        asked.append(target)

    view = SimpleNamespace(
        snapshot=lambda: mesh(homes().sites, {"a-b": 30.0}, bandwidth_measured=bool(asked)),
        peer=lambda site: SimpleNamespace(measure=probe),
    )
    assert [await measure(far_hops(plan, view.snapshot()), view) for _ in range(2)] == [True, False]
    assert asked == [plan.ring[1]]
