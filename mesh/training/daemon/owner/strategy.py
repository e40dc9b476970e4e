"""Decides whether a fine-tuning runs through a pipeline, and sets that up."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import trio

from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.owner.timing import GOSSIP_S
from mesh.daemon.owner.workload_job import WorkloadJob
from mesh.errors import PlanError, RequestError
from mesh.protocol.job_states import JobState
from mesh.training.daemon.owner.pipeline import PipelineSupervisor
from mesh.training.daemon.owner.placement import Planner, StagePlacer
from mesh.training.daemon.owner.report import TrainingReport
from mesh.training.daemon.owner.spec import TrainingSpec
from mesh.training.options import PIPELINE
from topology import ModelSpec


async def pipeline_for(
    job: WorkloadJob,
    view: ClusterView,
    planner: Planner,
    model: ModelSpec | None,
    *,
    report: TrainingReport,
    transition: Callable[[JobState], None],
) -> PipelineSupervisor | None:
    """Return the supervisor of the job's pipeline, or None if each site is to train the whole model.

    `model` is the model's shape if it was just inspected, and None at a later owner, which finds the choice in
    `job.work`. Raises PlanError or RequestError if a pipeline was asked for and cannot be had.
    """
    spec, constraints = TrainingSpec.read(job.work), job.wanted

    def supervisor(chosen: TrainingSpec, shape: ModelSpec) -> PipelineSupervisor:
        placer = StagePlacer(chosen, shape, constraints, planner, job.owner)
        return PipelineSupervisor(job, chosen, view, placer, report=report, transition=transition)

    if spec.shape:
        return supervisor(spec, ModelSpec.from_dict(dict(spec.shape)))
    is_asked = spec.options.strategy == PIPELINE or constraints.stages is not None
    if model is None or not (is_asked or spec.options.strategy == "auto"):
        return None
    placer = StagePlacer(spec, model, constraints, planner, job.owner)
    lacking = "" if is_asked else await _lacking(placer, view)
    if not (is_asked or lacking):
        return None
    data, options = placer.data_by_site(view.snapshot()), spec.options.chosen(PIPELINE)
    chosen = replace(spec, data=data, options=options, shape=model.to_dict(), why_pipeline=lacking)
    chosen = replace(chosen, is_data_common=not spec.sites)
    try:
        _check(chosen, model)
        found = supervisor(chosen, model)
        await found.plan_first()
    except (PlanError, RequestError) as error:
        if is_asked:
            raise
        # Memory is only reserved, not enforced, so the sites may manage all the same.
        report.warn(f"{lacking}; each site tries to load all of it")
        report.warn(str(error))
        job.set_waiting("")
        return None
    job.set_work(chosen.packed())
    return found


async def _lacking(placer: StagePlacer, view: ClusterView) -> str:
    """Say why no site holds the whole model. Memory that another job has just freed is waited for."""
    snapshot = view.snapshot()
    everything = {f"{site.name}/{each.name}": each.memory_bytes for site in snapshot.sites for each in site.devices}
    if placer.lacking(snapshot) and not placer.lacking(snapshot.with_freed(everything)):
        await trio.sleep(GOSSIP_S)
    return placer.lacking(view.snapshot())


def _check(spec: TrainingSpec, model: ModelSpec) -> None:
    """Raise RequestError if no pipeline can train this model with these options."""
    if not spec.options.lora:
        raise RequestError("a pipeline trains adapters only: set the option lora, such as lora=8")
    if spec.options.noise:
        raise RequestError("a pipeline cannot keep the promise of noise: its sites see hidden states without noise")
    if model.no_pytorch:
        raise RequestError(f"{model.name} cannot be trained: {model.no_pytorch}")
    if model.layers == 1 or model.boundary_elements or model.boundary_exact_bytes:
        raise RequestError(f"{model.name} cannot be trained in stages: its layers share more than hidden states")
