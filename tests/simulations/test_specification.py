"""A job follows a specification that changes while it runs."""

from tests.support.simulations.sites import running


def test_a_job_gains_and_loses_rings_and_standbys_and_changes_its_shape_without_a_loss():
    with running("abc", gib=12.0) as mesh:
        handle = mesh.submit({"replicas": 1, "context": 2048, "rebalance": False})
        (job,) = mesh.jobs()

        def follows(condition, **changes):
            mesh.sites["a"].process.call(lambda: job.constrain(**changes))
            mesh.until(lambda: all(ring.is_ready for ring in job.rings) and condition())
            assert mesh.answers("b", handle)

        follows(lambda: len(job.rings) == 2, replicas=2)
        follows(lambda: len(job.rings) == 1, replicas=1)
        assert job.rings[0].counter == 1, "the ring that stays was never interrupted"
        follows(lambda: job.lead.standbys.ready, standbys=1)
        follows(lambda: not job.plan.standbys, standbys=None)
        follows(lambda: len(job.plan.stages) == 2, stages=2)
        follows(lambda: job.plan.context == 4096, context=4096)
        assert not job.recovery_log.losses
