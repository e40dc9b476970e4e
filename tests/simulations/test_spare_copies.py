"""Spare copies and what a job says that it survives, in virtual time."""

import pytest

from mesh.daemon.owner.succession.record import RecordedJob, pack_job
from tests.support.simulations.heavy import heavy
from topology.whatif import PlacedJob, aftermath


@pytest.mark.parametrize("lost", ["a", "b"])
def test_with_spare_copies_a_loss_costs_no_byte_also_of_the_site_with_the_file(lost):
    with heavy() as mesh:
        job = mesh.serve_on_a_and_b()
        assert job.survival.line == "losing a would stop it until a is back; spare copy 0 %"
        mesh.copy_spares()
        assert job.survival.line.startswith("survives the loss of any one site, in about")
        assert mesh.ask("c", lambda client: client.jobs())[0].survival == {"line": job.survival.line}
        times_s, sent = mesh.stream(job, site="c"), mesh.weights.sent_bytes.copy()
        mesh.wait(4)
        assert mesh.weights.sent_bytes == sent, "a steady mesh stops copying"
        mesh.begin("lose", 1000, lost)
        mesh.wait(15)
        assert mesh.pause_s(times_s) < 10
        assert mesh.jobs()[0].plan.context == 4096
        assert mesh.weights.sent_bytes == sent, "and nothing is copied for a second loss, which no plan survives"


def test_whatif_predicts_the_pause_of_a_transfer():
    with heavy(mbps=1000, no_spares=["c"]) as mesh:
        job = mesh.serve_on_a_and_b()
        times_s = mesh.stream(job)
        snapshot = mesh.ask("c", lambda client: client.topology())
        (fate,) = aftermath(snapshot, [PlacedJob(job.id, job.plan, "a")], ["b"]).fates
        mesh.begin("lose", 1000, "b")
        mesh.wait(1.5 * fate.stall_s)
        assert mesh.pause_s(times_s) == pytest.approx(fate.stall_s, rel=0.25)


@pytest.mark.in_ci(rows=4)
@pytest.mark.parametrize(
    ("settings", "submission", "why"),
    [
        ({"c": {"price_per_hour": 1.0}}, {}, "c takes no spare copies"),
        ({"a": {"probes": False}, "b": {"probes": False}}, {}, "spare copies"),
        ({}, {"users": ["ada"]}, "outside its ring"),
        ({}, {"constraints": {"exclude_sites": "c"}}, "no plan fits"),
        ({"c": {"spare_weights": False}}, {}, "c takes no spare copies"),
        ({}, {"constraints": {"private": True}}, "no other site may take the job over"),
    ],
)
def test_no_spare_byte_travels_where_it_would_surprise(settings, submission, why):
    with heavy(settings=settings) as mesh:
        job = mesh.serve_on_a_and_b(**submission)
        mesh.wait(4)
        assert not mesh.sent_bytes(spare=True, to="c")
        assert why in job.survival.line


def test_a_job_says_which_relay_keeps_its_spare_copy_from_travelling():
    routers, memory = dict.fromkeys("abc", "symmetric"), {**dict.fromkeys("abc", 6.0), "d": 0.01}
    with heavy("dabc", gib=memory, settings={"d": {"price_per_hour": 1.0}}, routers=routers) as mesh:
        with mesh.without("c"), mesh.hours():
            job = mesh.submit()
        mesh.wait(9)
        assert not mesh.sent_bytes(spare=True)
        losses = job.survival.line
        assert "would pass d, which relays none" in losses, losses


def test_a_job_on_one_site_can_ask_for_copies_and_a_later_submission_ends_them():
    with heavy("ab", gib=12.0, settings={"b": {"price_per_hour": 1.0, "spare_weights": True}}) as mesh:
        job = mesh.submit()
        assert not mesh.sent_bytes(spare=True)
        assert mesh.submit({"spare_weights": True}) is job
        assert job.lead.transfers
        assert mesh.submit({"spare_weights": False}) is job
        assert not job.lead.transfers


def test_a_copy_rests_while_its_site_is_on_battery():
    with heavy() as mesh:
        job, site = mesh.serve_on_a_and_b(), mesh.sites["c"]
        for on_battery in (True, False):
            site.process.call(site.peer.note_battery, on_battery)
            mesh.wait(8)
            assert bool(job.lead.transfers) != on_battery


def test_a_successor_gets_the_option():
    with heavy() as mesh:
        job = mesh.serve_on_a_and_b({"spare_weights": False})
        packed = pack_job(job, mesh.sites["a"].registry.get(job.id).info, b"")
        assert RecordedJob.read(packed, job.id, "b").job.wanted.spare_weights is False
