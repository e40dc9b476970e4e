"""A peer that only plays one: real gRPC, scripted answers. A model's name picks the script."""

from __future__ import annotations

import copy
import json
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import grpc

from mesh.errors import JobNotFound, MeshError, ModelError, PeerBusy, PlanError
from mesh.names.entries import JobLocation, KnownModel
from mesh.names.reference import parse
from mesh.names.rules import ModelIndex, preferred, tie
from mesh.protocol.job_states import ENDED
from mesh.wire.errors import ending
from mesh.wire.v1 import mesh_pb2 as pb
from mesh.wire.v1 import mesh_pb2_grpc
from topology.model import ModelSpec
from topology.plan import Plan, Predicted, Shard, Stage
from topology.snapshot import Device, Link, Site, Snapshot

MODEL = ModelSpec(
    name="tiny", layers=4, hidden=64, heads=4, kv_heads=2, head_dim=16, intermediate=128, vocab=100,
    tied_embeddings=True, dtype="float32", context=256,
)  # fmt: skip
PLAN = Plan(
    model=MODEL,
    strategy="pipeline",
    context=256,
    stages=(
        Stage(0, 3, (Shard("berlin", "cpu:0", (0, 1), (0, 64), (0, 0), 2**20),
                     Shard("berlin", "cpu:1", (1, 2), (64, 128), (0, 0), 2**20))),
        Stage(3, 4, (Shard("oslo", "cpu:0", (0, 2), (0, 128), (0, 100), 3 * 2**20),)),
    ),
    predicted=Predicted(token_ms=12.5, compute_ms=2.5, network_ms=10.0, first_token_ms=20.0, tokens_per_s=80.0),
    why=("two sites, for one alone lacks 3.0 MiB", "berlin leads, for [its] link is short"),
)  # fmt: skip
DEVICE = Device("cpu:0", "cpu", "x", 2**30, 2**29, {"float32": 5e10}, 1e10)
SNAPSHOT = Snapshot(
    (Site("berlin", "eu", (DEVICE,)), Site("oslo", "eu", (DEVICE,)), Site("lima", "sa", (DEVICE,))),
    (
        Link("berlin", "oslo", 0.0251),
        Link("oslo", "berlin", 0.0253),
        Link("berlin", "lima", 0.181, measured=False),
        Link("lima", "berlin", 0.181, reachable=False),
    ),
)
WORDS = ["The", " sea", " is", " wide", " and", " old", "."]


class FakePeer(mesh_pb2_grpc.MeshServicer):
    """Answers at `address`. `submitted` and `generated` hold what arrived; `watched` is set when somebody watches a
    job, `cancelled` by a dropped call.
    """

    def __init__(self) -> None:
        self.submitted: list[pb.JobSpec] = []
        self.trained: list[pb.TrainSpec] = []
        self.published: list[tuple[str, str]] = []
        self.generated: list[pb.GenerateRequest] = []
        self.forgotten: list[str] = []
        self.others: list[str] = []
        #: The peers that may get prompts; without any, only this one.
        self.prompt_peers: list[str] = []
        self.levels: list[str] = []
        self.cancels: list[pb.JobRef] = []
        self.cancelled = threading.Event()
        self.watched = threading.Event()
        self._changing = threading.Lock()
        self.jobs: dict[str, pb.JobStatus] = {}
        # As at a real peer, clients may ping it often.
        self._server = grpc.server(ThreadPoolExecutor(8), options=[("grpc.http2.max_ping_strikes", 0)])
        mesh_pb2_grpc.add_MeshServicer_to_server(self, self._server)
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self._server.start()

    def stop(self) -> None:
        """As a peer that dies: calls in progress break."""
        self._server.stop(None).wait(5)

    def Status(self, request: Any, context: Any) -> pb.Document:
        members = [
            {"site": "berlin", "address": self.address, "state": "alive", "incarnation": 1},
            {"site": "rome", "address": "10.0.0.1:7700", "state": "dead", "incarnation": 4},
        ]
        here = {"site": "berlin", "address": self.address, "http": "http://127.0.0.1:7780"}
        lost = {"where": "rome", "cause": "silent", "found": "does not answer", "advice": "`mesh forget rome`"}
        site = {"site": "berlin", "state": "online", "devices": [], "rtt_ms": None}
        lists = {"members": members, "sites": [site], "problems": [lost], "devices": [], "jobs": []}
        document = json.dumps(here | lists)
        return pb.Document(json=document, peers=self.others)

    def Models(self, request: Any, context: Any) -> pb.Document:
        return pb.Document(json=json.dumps({"sites": [], "aliases": {}, "hub": True}))

    def Topology(self, request: Any, context: Any) -> pb.Document:
        return pb.Document(json=json.dumps(SNAPSHOT.to_dict()))

    def Plan(self, request: pb.JobSpec, context: Any) -> pb.Document:
        self.submitted.append(request)
        if request.model == "too/big":
            abort(context, PlanError("no plan for too/big: memory: needs 9 GiB,\n 1 GiB available, 8 GiB missing"))
        return pb.Document(json=json.dumps(PLAN.to_dict()))

    def Submit(self, request: pb.JobSpec, context: Any) -> pb.JobStatus:
        self.submitted.append(request)
        if request.model == "lost/answer":
            context.abort(grpc.StatusCode.UNAVAILABLE, "as gRPC says it where the peer is gone")
        if request.model == "no/model":
            abort(context, ModelError("no model 'no/model': neither a folder nor known to the hub"))
        if request.model.endswith("large/model") and self.jobs:
            abort(context, PlanError("no plan for large/model: memory: job-1 holds it"))
        if request.model == "served/model" and not request.alone and self.jobs:
            status = pb.JobStatus()
            status.CopyFrom(next(iter(self.jobs.values())))
            status.shared = True
            return status
        job = f"job-{len(self.jobs) + 1}"
        state, loaded = ("loading", 1) if request.model == "slow/load" else ("planning", 0)
        self.jobs[job] = self._status(job, request.model, state, loaded=loaded)
        return self.jobs[job]

    def Train(self, request: pb.TrainSpec, context: Any) -> pb.JobStatus:
        self.trained.append(request)
        rounds = json.loads(request.asked_json)["options"]["rounds"]
        job = f"training-{len(self.jobs) + 1}"
        took_part = {"oslo": {"steps": 9, "tokens": 90}}
        report = {"round": rounds, "rounds": rounds, "loss": 2.5, "round_s": 1.5, "took_part": took_part}
        self.jobs[job] = pb.JobStatus(
            job=job, model="t.py:make", state="finished", owner="berlin", workload="training",
            report_json=json.dumps(report),
        )  # fmt: skip
        return pb.JobStatus(job=job, state="loading", workload="training")

    def Publish(self, request: pb.PublishSpec, context: Any) -> pb.Document:
        self.published.append((request.job, request.name))
        return pb.Document(json=json.dumps({"model": request.name, "root": "0a", "site": "oslo", "round": 3}))

    def Watch(self, request: pb.JobRef, context: grpc.ServicerContext) -> Iterator[pb.JobStatus]:
        status = self._known(request.job, context)
        if status.model == "slow/load":
            self._note_drop(context)
        self.watched.set()
        if status.model == "busy/watch":
            self._advance(status.job, "ready", loaded=3)
            abort(context, PeerBusy("as many watchers as it can"))
        named = pb.JobStatus(prompt_peers=pb.PromptPeers(addresses=self.prompt_peers or [self.address]))
        named.MergeFrom(status)
        yield named
        if status.state != "planning":
            if status.model in ("slow/watch", "slow/load"):
                self._until_dropped(context)
            return
        yield self._status(status.job, status.model, "loading", loaded=1)
        if status.model == "bad/worker":
            yield self._advance(status.job, "failed", "worker", "cpu:0 ran out of memory")
        elif status.model != "cut/watch":
            yield self._advance(status.job, "ready", loaded=3)

    def _advance(self, job: str, state: str, code: str = "", error: str = "", *, loaded: int = 0) -> pb.JobStatus:
        """End a job's planning. A watcher's thread may get here long after its client has left, so what a test or
        `Cancel` has changed meanwhile stays.
        """
        with self._changing:
            if self.jobs[job].state == "planning":
                self.jobs[job].MergeFrom(self._status(job, "", state, code, error, loaded=loaded))
            return self.jobs[job]

    def Describe(self, request: pb.JobRef, context: grpc.ServicerContext) -> pb.Document:
        self._known(request.job, context)
        asked = {"strategy": "auto", "constraints": {"exclude_sites": ["rome"]}}
        return pb.Document(json=json.dumps({"plan": PLAN.to_dict(), **asked}))

    def Jobs(self, request: Any, context: Any) -> pb.JobsReply:
        located = [
            JobLocation(job.job, (*job.names, job.model), "", job.state, False, False, True)
            for job in self.jobs.values()
            if not job.workload and job.state not in ENDED
        ]
        served = [KnownModel(job.names[-1], job.names[-1], job.names[:-1]) for job in located]
        reply = pb.JobsReply(jobs=self.jobs.values())
        if request.name:
            with suppress(MeshError):
                route = ModelIndex(served=served, jobs=located).route(parse(request.name))
                jobs = [job.job for job in preferred(route)]
                reply.route.CopyFrom(pb.NameRoute(name=route.name, jobs=jobs, tie=tie(route)))
        return reply

    def Modelfile(self, request: Any, context: Any) -> pb.Document:
        return pb.Document()

    def Cancel(self, request: pb.JobRef, context: Any) -> pb.JobStatus:
        self.cancels.append(request)
        status = self._known(request.job, context)
        with self._changing:
            self.jobs[request.job] = self._status(status.job, status.model, "cancelled")
        return self.jobs[request.job]

    def Grant(self, request: pb.GrantRequest, context: Any) -> pb.JobStatus:
        self._known(request.job, context)
        self.jobs[request.job].granted.extend(request.users)
        return self.jobs[request.job]

    def Forget(self, request: pb.SiteRef, context: Any) -> pb.Document:
        self.forgotten.append(request.site)
        return pb.Document(json='{"forgotten": true}')

    def Logs(self, request: pb.LogsRequest, context: grpc.ServicerContext) -> Iterator[pb.Document]:
        self.levels.append(request.level)
        for number in range(request.last):
            yield pb.Document(json=json.dumps({"at": "now", "from": "mesh.app", "text": f"line {number}"}))
        self._follow(request, context)

    def Events(self, request: pb.LogsRequest, context: grpc.ServicerContext) -> Iterator[pb.Document]:
        yield pb.Document(json='{"at": 1766000000.0, "who": "rome", "text": "is lost", "grave": true}')
        self._follow(request, context)

    def _follow(self, request: pb.LogsRequest, context: grpc.ServicerContext) -> None:
        if request.follow:
            self._until_dropped(context)

    def Tokenize(self, request: pb.GenerateRequest, context: grpc.ServicerContext) -> pb.Tokenized:
        self._known(request.job, context)
        return pb.Tokenized(token_ids=[0])

    def Generate(self, request: pb.GenerateRequest, context: grpc.ServicerContext) -> Iterator[pb.GenerateEvent]:
        self.generated.append(request)
        model = self._known(request.job, context).model
        if model == "mute/after3":
            self._note_drop(context)
        yield pb.GenerateEvent(peers=self.others)
        yield pb.GenerateEvent(prompt_tokens=5)
        if model == "silent/model":
            yield pb.GenerateEvent(token_ids=[2], finish_reason="stop")
            return
        for index, word in enumerate(WORDS[: request.max_tokens]):
            if index < len(request.received):
                continue
            if index == 3 and model == "mute/after3":
                self._until_dropped(context)
                return
            while index == 3 and model == "beats/after3" and context.is_active():
                yield pb.GenerateEvent()
                time.sleep(0.02)
            if index == 3 and model == "works/after3":
                yield from (pb.GenerateEvent(), pb.GenerateEvent(working=True), pb.GenerateEvent(working=True))
            if index == 3 and model == "cut/after3":
                return
            yield pb.GenerateEvent(text=word, token_ids=[index])
        reason = "stop" if request.max_tokens > len(WORDS) else "length"
        yield pb.GenerateEvent(finish_reason=reason, timings_json='{"decode_tokens_per_s": 50.0}')

    def _note_drop(self, context: grpc.ServicerContext) -> None:
        if not context.add_callback(self.cancelled.set):  # it was dropped already
            self.cancelled.set()

    def _until_dropped(self, context: grpc.ServicerContext) -> None:
        dropped = threading.Event()
        if context.add_callback(dropped.set):
            dropped.wait(120)

    def _known(self, job: str, context: grpc.ServicerContext) -> pb.JobStatus:
        if job not in self.jobs:
            abort(context, JobNotFound(f"no job {job!r} here: `mesh ps` lists what there is"))
        return copy.deepcopy(self.jobs[job])

    def _status(
        self, job: str, model: str, state: str, code: str = "", error: str = "", *, loaded: int = 0
    ) -> pb.JobStatus:
        plan = "" if state == "planning" else json.dumps(PLAN.to_dict())
        return pb.JobStatus(
            job=job, model=model, state=state, owner="berlin", epoch=1, plan_json=plan, loaded_bytes=loaded * 2**20,
            total_bytes=3 * 2**20, error=error, error_code=code,
        )  # fmt: skip


def abort(context: Any, error: MeshError) -> None:
    """End a call with this error, as a real peer does."""
    code, details, metadata = ending(error)
    context.set_trailing_metadata(metadata)
    context.abort(code, details)
