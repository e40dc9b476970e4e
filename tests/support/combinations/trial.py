"""Runs one case on the cluster: submits its job, asks it before, during and after the fault, and keeps the answers."""

import contextlib
import json
import random
import secrets
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx
import psutil

import mesh
from mesh.errors import ModelError, PlanError, RequestError
from tests.support.combinations.cluster import LAPTOP, OWNER, RENTED, WAIT_S, until
from tests.support.combinations.files import ALPHABET
from tests.support.combinations.oracle import Answer
from tests.support.paths import PROGRAMS
from tests.support.worker import tiny_files

#: The tokens of an answer, and of an answer that a fault is to interrupt.
_SHORT, _LONG = 24, 96
_REFUSALS = PlanError, ModelError, RequestError
_PROGRAM = PROGRAMS / "small_program.py"


class Refused(Exception):
    """The submission got no plan."""


def _is_ready_prefiller(standby):
    return standby["prefills"] and standby["state"] == "ready"


class Trial:
    """One run of a case. `run` raises Refused, or whatever went wrong."""

    def __init__(self, case, cluster, files):
        self.case, self._cluster, self._files = case, cluster, files
        #: The job's first plan and all that were seen, its `Answer`s, and whether the fault reached it.
        self.plan, self.plans, self.answers, self.disturbed = None, [], [], False
        self.has_spare_copies = self.has_met_goal = False
        self._random = random.Random(case.seed)
        self._user = secrets.token_hex(4)  # has its own prefix cache, so no case depends on an earlier case
        self._strategy = "tensor_parallelism" if case.shape == "tensor" else "auto"
        self._streaming = threading.Event()
        # Only a token lets a client go on at another peer.
        self._has_token = case.asker in ("owner", "member") and case.fault.endswith(("site", "owner"))
        self._job = self._asker = self._constraints = None
        self._name = self._user if case.fault == "update" else ""
        #: The sites that are killed between two answers. A private job has no successor, so it ends with its owner.
        self._restarted = [OWNER] if (case.fault, case.private) == ("killed-owner", "yes") else []
        if case.fault == "restart":
            self._restarted = list(cluster.sites)
        # lavapipe compiles each kernel at its first use, which takes minutes for a new kind of model.
        self._wait_s = WAIT_S * (8 if case.device != "cpu" else 1)

    def count(self, key):
        """The sum of a count in the answers' timings."""
        return sum(answer.timings.get(key, 0) for answer in self.answers)

    def run(self):
        case, story = self.case, self._prompt(self._random.randrange(270, 420))
        if case.copies != "cached":
            self._cluster.empty_caches()
        with self._cluster.client(OWNER) as client:
            constraints = case.constraints | self._files.draft | self._files.adapters
            if case.shape.startswith("tight"):
                constraints = self._tightened(client, constraints, devices=2 if case.shape == "tight" else 3)
            if case.disk in ("filled", "resplit"):
                other = {"shards": [1] if len(case.shards) > 1 else [1, 1], "concurrency": 1, "replicas": 1}
                other |= {"standbys": 0, "mirror": False}
                self._submit(client, constraints | (other if case.disk == "resplit" else {}))
                self._ask(story, _SHORT)
                self._cluster.settle()
            self._submit(client, constraints)
        with self._beside():
            self.answers.append(first := self._ask(story, _SHORT))
        turn = [*story, {"role": "assistant", "content": "".join(first.pieces)}, *self._prompt(20)]
        if case.copies == "spare":
            until(lambda: self._status(OWNER).survival.get("spare_bytes") == 0, "the spare copies")
            self.has_spare_copies = self._status(OWNER).survival["spare_share"] == 1
        self._ask_together([turn, self._prompt(5), self._prompt(150)])
        for site in self._restarted:
            self._cluster.kill(site)
        if case.fault == "slept-site":
            self.answers.append(self._cluster.asleep_during(lambda: self._ask(turn, _SHORT)))
        if case.fault != "none":
            self._cluster.heal()
            self._wait_ready()
        self.answers.append(self._ask(turn, _SHORT, logprobs=0))
        self._check_status()

    def _prompt(self, length):
        """A message that repeats itself in places, for drafts by lookup."""
        letters = "".join(ALPHABET)
        starts = (self._random.randrange(len(letters)) for _ in range(length))
        text = "".join(letters[start : start + self._random.randint(1, 9)] for start in starts)[:length]
        if self.case.images == "none" or length < 100:
            return [{"role": "user", "content": text}]
        cut = self._random.randrange(1, length)
        return tiny_files.chat(text[:cut], tiny_files.picture(self._random.randrange(1000)), text[cut:])

    def _tightened(self, client, constraints, devices):
        """Add the concurrency whose KV caches take so many devices, or else the highest that has a plan."""
        concurrency = self._random.randint(8, 12)
        with contextlib.suppress(*_REFUSALS):
            while concurrency <= 256:
                plan = client.plan(self._files.model, self._strategy, constraints | {"concurrency": concurrency})
                constraints = constraints | {"concurrency": concurrency}
                if len(plan.shards) >= devices:
                    break
                concurrency = concurrency * 3 // 2
        return constraints

    def _submit(self, client, constraints):
        try:
            job = client.submit(self._files.model, self._strategy, constraints, name=self._name)
        except _REFUSALS as error:
            raise Refused(str(error)) from None
        self._job, self.plan, self._constraints = job.id, job.wait(self._wait_s).plan, constraints
        self.plans.append(self.plan)
        if self._has_token:
            job.grant("drill")  # the user of the cluster's token
        if shards := constraints.get("shards"):
            assert [len(stage.shards) for stage in self.plan.stages] == shards, "the plan has another shape"
        workers = [each.key for each in (*self.plan.shards, *self.plan.standbys)]
        assert len(set(workers)) == len(workers), f"the plan has two uses for one worker: {workers}"
        if "survive" in constraints:
            until(lambda: job.refresh().survival.get("goal_met"), "the goal", self._wait_s)
            self.has_met_goal = True
        if self.plan.standbys:
            until(lambda: job.refresh().standing_by, "a standby", self._wait_s)
        if self.plan.prefiller:  # the owner may find none, or another
            until(
                lambda: not job.refresh().plan.prefiller or any(map(_is_ready_prefiller, job.refresh().standbys)),
                "a prefiller",
                self._wait_s,
            )
        if self.case.fault == "killed-owner" and not self._restarted:  # a tiny model loads sooner than they prepare
            until(lambda: job.refresh().successors, "a successor")
        # The same site for each job of the case, because the disk tier keeps the sites' prompts apart.
        member = "near" if self.case.fault == "slept-site" else ("near", "far")[self.case.seed % 2]
        self._asker = {"owner": OWNER, "member": member}.get(self.case.asker, LAPTOP)
        self._wait_ready()

    def _status(self, site=LAPTOP):
        with self._cluster.client(site) as client:
            return client.job(self._job).refresh()

    def _wait_ready(self):
        until(
            lambda: self._status(self._asker).state in ("ready", "failed"),
            f"the job to be ready at {self._asker}",
            self._wait_s,
        )

    def _check_status(self):
        status = self._status()
        assert not status.fallbacks, f"the job fell back: {status.fallbacks}"
        crashes = [each for each in status.recoveries if any(word in str(each) for word in ("SIGABRT", "SIGSEGV"))]
        assert not crashes, f"a worker crashed: {crashes}"
        self.disturbed = bool(
            status.epoch > 1 or status.revision > 1 or status.owner != OWNER or self.count("recoveries")
        )
        self.plans.append(status.plan)
        for plan in self.plans if self.case.avoids_rented else ():
            assert not any(key.startswith(f"{RENTED}/") for key in plan.memory_bytes), f"the job ran at {RENTED}"
        for plan in self.plans if self.case.private == "yes" else ():
            ends = {shard.site for ring in (plan, *plan.replicas) for at in (0, -1) for shard in ring.stages[at].shards}
            ends |= {each.site for each in plan.standbys if each.stage in (0, len(plan.stages) - 1)}
            ends |= {plan.prefiller.shard.site} if plan.prefiller else set()
            assert ends == {OWNER}, f"a private job's tokens are at {ends}"

    def _ask(self, prompt, tokens, *, adapted=True, **options):
        options |= {"max_tokens": tokens, "temperature": 0, "ignore_eos": True, "user": self._user}
        if self._files.adapters and adapted:
            options["lora"] = [{"id": 0, "scale": 1.0}]
        text, logprobs, timings = (self._by_http if self.case.asker == "http" else self._by_client)(prompt, options)
        assert len(text) == tokens and set(text) <= set(ALPHABET), f"{text!r} is no answer of {tokens} tokens"
        return Answer(prompt, options, [ALPHABET[each] for each in text], list(text), logprobs, timings)

    def _by_client(self, prompt, options):
        token = self._cluster.token if self._has_token else None
        with (
            mesh.connect(self._cluster.address(self._asker), token=token) as client,
            client.job(self._job).stream(prompt, idle_timeout_s=self._wait_s, **options) as stream,
        ):
            for _ in stream:
                self._streaming.set()
            found = stream.generation
        return found.text, [each[0][1] for each in found.logprobs], found.timings

    def _by_http(self, prompt, options):
        body = options | {"model": self._job, "messages": prompt, "stream": True, "logprobs": "logprobs" in options}
        url, choices = f"http://{self._cluster.http_address(LAPTOP)}/v1/chat/completions", []
        with httpx.stream("POST", url, json=body, timeout=self._wait_s, trust_env=False) as response:
            assert response.status_code == 200, response.read().decode()
            for event in (json.loads(line[6:]) for line in response.iter_lines() if line.startswith("data: {")):
                assert "error" not in event, event["error"]
                choices += event["choices"]
                if choices and choices[-1]["delta"].get("content"):
                    self._streaming.set()
        text = "".join(each["delta"].get("content") or "" for each in choices)
        logprobs = [token["logprob"] for each in choices for token in (each.get("logprobs") or {}).get("content", ())]
        return text, logprobs, choices[-1]["timings"]

    def _ask_together(self, prompts):
        """Ask all at once, and let the fault strike at the first token."""
        tokens = _SHORT if self.case.fault in ("none", "slept-site") or self._restarted else _LONG
        self._streaming.clear()
        with ThreadPoolExecutor() as threads:
            kinds = {}, {"adapted": False}, {"logprobs": 0}
            asked = [threads.submit(self._ask, each, tokens, **kind) for each, kind in zip(prompts, kinds, strict=True)]
            if tokens == _LONG:
                self._strike(asked)
            self.answers += [each.result() for each in asked]

    def _strike(self, asked):
        cluster, fault, sites = self._cluster, self.case.fault, sorted(self.plan.sites)
        others = [each for each in sites if each != OWNER] or ["near"]
        site = self._random.choice({"killed-owner": [OWNER], "killed-worker": sites}.get(fault, others))
        workers = sorted(cluster.workers(site), key=psutil.Process.create_time)
        while not (self._streaming.wait(0.1) or all(each.done() for each in asked)):
            pass
        if fault == "killed-worker":
            self._random.choice(workers).kill()
        elif fault == "longer-context":
            self._by_http(self._prompt(5), {"max_tokens": 1, "num_ctx": self.plan.context + 1})
        elif fault == "update":
            with cluster.client(OWNER) as client:
                other = self._constraints | {"host_experts": False}  # it changes no result, but needs a new job
                job = client.submit(self._files.model, self._strategy, other, name=self._name, accept_pause=True)
                self._job = job.wait(self._wait_s).id
        elif fault == "drained-site":
            with cluster.client(site) as client:
                client.drain()
                try:
                    self._wait_moved(site)
                finally:
                    client.drain(False)
        else:
            (cluster.pause if fault == "stopped-site" else cluster.kill)(site)
            try:
                until(
                    lambda: all(each.done() for each in asked) or self._status().waiting_for,
                    "the answers",
                    self._wait_s,
                )
            finally:
                cluster.heal()

    def _wait_moved(self, site):
        """A job that fits nowhere else stays, so only a job that surely has room has to move."""
        must = sum(self.case.shards) < 4 and self.case.spares == "none" and not self.case.shape.startswith("tight")
        must = must and not (self.case.avoids_rented and sum(self.case.shards) > 2)
        with contextlib.nullcontext() if must else contextlib.suppress(TimeoutError):
            until(
                lambda: site not in self._status().plan.sites, f"the job to leave {site}", self._wait_s if must else 8
            )

    @contextlib.contextmanager
    def _beside(self):
        """Run the case's other work during the block, and check its result."""
        where = {"peer": self._cluster.address(OWNER), "token": self._cluster.token}
        if self.case.beside == "task":
            with mesh.Executor(needs={"memory": "64MiB"}, **where) as executor:
                powers = executor.map(pow, range(8), [2] * 8, timeout=self._wait_s)
                yield
                assert list(powers) == [each**2 for each in range(8)]
        elif self.case.beside == "training":
            data = {OWNER: str(_PROGRAM)}
            training = mesh.train(f"{_PROGRAM}:make", data=data, rounds=2, steps=4, memory="8MiB", **where)
            yield
            with training.mesh:
                training.wait(self._wait_s)
        else:
            yield
