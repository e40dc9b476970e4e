"""What the status of every site says of a job's rings and standbys, in virtual time."""

from mesh.cli.view.overview import show_overview
from tests.support.simulations.heavy import heavy

#: A device of this size holds the model alone.
ROOMY_GIB = 12.0


def listed_at(mesh, site):
    (job,) = mesh.ask(site, lambda client: client.jobs())
    return job


def problems_at(mesh, site):
    problems = mesh.ask(site, lambda client: client.status())["problems"]
    return {each["cause"]: each["found"] for each in problems if each["where"].startswith("job ")}


def states(parts):
    return [each["state"] for each in parts]


def test_every_site_says_which_ring_is_missing_and_why_until_it_is_back():
    with heavy("abc", gib={"a": ROOMY_GIB, "b": ROOMY_GIB, "c": 0.1}, files_at=["a", "b"]) as mesh:
        mesh.submit({"replicas": 2})
        for site in "ac":
            job = listed_at(mesh, site)
            assert (job.condition, states(job.rings), problems_at(mesh, site)) == ("ready", ["ready"] * 2, {})
            assert [states(ring["workers"]) for ring in job.rings] == [["ready"]] * 2
        mesh.stop("b")
        mesh.wait(20)
        for site in "ac":
            job = listed_at(mesh, site)
            assert (job.state, job.condition, job.as_of) == ("ready", "degraded", None)
            (missing,) = (ring for ring in job.rings if ring["state"] == "missing")
            assert states(missing["workers"]) == ["offline"] and "b was lost" in missing["why"]
            assert list(problems_at(mesh, site)) == ["ring"]
        mesh.start("b")
        mesh.until(lambda: listed_at(mesh, "c").condition == "ready")
        assert states(listed_at(mesh, "c").rings) == ["ready"] * 2 and problems_at(mesh, "c") == {}


def test_a_standby_whose_site_is_lost_is_missing():
    with heavy("ab", gib=ROOMY_GIB, files_at=["a", "b"]) as mesh:
        mesh.submit({"standbys": 1})
        job = listed_at(mesh, "b")
        assert (job.condition, states(job.standbys), job.standbys[0]["worker"]["state"]) == (
            "ready",
            ["ready"],
            "ready",
        )
        mesh.stop("b")
        mesh.wait(15)
        job = listed_at(mesh, "a")
        assert (job.condition, states(job.standbys)) == ("degraded", ["missing"])
        assert list(problems_at(mesh, "a")) == ["standby"]


def test_an_unmet_goal_is_a_problem_at_every_site_until_it_is_met():
    with heavy(gib=ROOMY_GIB) as mesh:
        mesh.submit({"survive": "site", "max_pause_s": 18})
        assert listed_at(mesh, "c").condition == "degraded"
        assert "survive=site is unmet: losing a" in problems_at(mesh, "c")["goal"]
        mesh.copy_spares()
        assert (listed_at(mesh, "c").condition, problems_at(mesh, "c")) == ("ready", {})


def test_the_survivor_of_a_missing_ring_is_listed_as_idle_at_its_site(capsys):
    with heavy("ab", files_at=["a", "b"]) as mesh:
        job = mesh.submit()
        mesh.stop("b")
        mesh.wait(20)
        (ring,) = listed_at(mesh, "a").rings
        assert (ring["state"], sorted(states(ring["workers"]))) == ("missing", ["idle", "offline"])
        show_overview({**mesh.ask("a", lambda client: client.status()), "served": []})
        assert f"idle workers, whose memory counts as free: gpu0 of job {job.id} (" in capsys.readouterr().out
