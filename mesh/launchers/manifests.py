"""Builds the Kubernetes manifests for a site's nodes: one workload with a pod per node, and their Secret. No I/O.

The workload is a LeaderWorkerSet if the site only serves, and a JobSet if it also trains or runs tasks, so that the
cluster's queues and quotas see the kind of work. A cluster that has neither gets a Job.

The workload must not restart a gang that has lost a pod. The peer does that, because its jobs have to move to other
sites first and each gang has its own key.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from hashlib import blake2b
from typing import Any, Final, Literal, NamedTuple

from pydantic import BaseModel, ConfigDict

from mesh.launchers.contract import NodeInvitation
from mesh.launchers.pods import SHARED_MEMORY, SHARED_MEMORY_MOUNT, pull_policy

#: The label by which a peer finds the objects that it created.
OWNER: Final = "isthmus/peer"
#: The max length of the site's name within an object's name. A JobSet's pods add 18 characters, and 63 are allowed.
SITE_LENGTH: Final = 24
#: The TTL of a finished Job or JobSet, in case its peer was killed and does not delete it.
KEEP_S: Final = 600


class WorkloadKind(NamedTuple):
    """A kind of Kubernetes workload. `rank` names the environment variable that holds each pod's index."""

    name: str
    version: str
    rank: str


JOB: Final = WorkloadKind("Job", "batch/v1", "JOB_COMPLETION_INDEX")
JOB_SET: Final = WorkloadKind("JobSet", "jobset.x-k8s.io/v1alpha2", "JOB_COMPLETION_INDEX")
LEADER_WORKER_SET: Final = WorkloadKind("LeaderWorkerSet", "leaderworkerset.x-k8s.io/v1", "LWS_WORKER_INDEX")
KINDS: Final = {kind.name: kind for kind in (JOB, JOB_SET, LEADER_WORKER_SET)}


class KubernetesOptions(BaseModel):
    """`engine_options` of this engine.

    `image` is built from the project's Containerfile. `resources` are a pod's, as Kubernetes writes them: `cpu`,
    `memory`, `nvidia.com/gpu`. `claims` are persistent volume claims by the path that they are mounted at. `queue` is
    Kueue's, which admits all pods or none. `topology` is a label of machines, such as that of their rack: the pods get
    machines with the same value, if there are enough. `pod` has more of the pod's settings, such as `nodeSelector`.
    `kind` is the kind of object that holds the pods; by default it follows from what the site does. `context` and
    `namespace` are those of the credentials, if nothing is said.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    image: str
    resources: dict[str, str | int] = {}
    claims: dict[str, str] = {}
    queue: str = ""
    topology: str = ""
    pod: dict[str, Any] = {}
    kind: Literal["Job", "JobSet", "LeaderWorkerSet"] | None = None
    grace_s: int = 300
    context: str | None = None
    namespace: str | None = None


def manifests(
    kind: WorkloadKind, site: str, nodes: int, entry: NodeInvitation, options: KubernetesOptions
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Build the workload whose pods are the site's nodes, and the Secret with their invitation."""
    slug = re.sub(r"[^a-z0-9]+", "-", site.lower())[:SITE_LENGTH].strip("-")
    name = f"isthmus-{slug}-{entry.gang}"
    owner = blake2b(f"{site} {entry.folder}".encode(), digest_size=8).hexdigest()
    labels = {
        "app.kubernetes.io/name": "isthmus-node",
        "app.kubernetes.io/instance": name,
        OWNER: owner,
    }
    secret = {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": name, "labels": labels},
        "stringData": {"entry": entry.packed()},
    }
    placed = {"kueue.x-k8s.io/podset-preferred-topology": options.topology} if options.topology else {}
    pods = {"metadata": {"labels": labels, "annotations": placed}, "spec": _pod(kind, name, labels, options)}
    queued = {"kueue.x-k8s.io/queue-name": options.queue} if options.queue else {}
    return {
        "apiVersion": kind.version,
        "kind": kind.name,
        "metadata": {"name": name, "labels": {**labels, **queued}},
        "spec": _spec(kind, nodes, pods),
    }, secret


def _spec(kind: WorkloadKind, nodes: int, pods: dict[str, Any]) -> dict[str, Any]:
    """Build a workload's spec for `nodes` pods that does not restart the gang when a pod is lost."""
    if kind == LEADER_WORKER_SET:
        return {"leaderWorkerTemplate": {"size": nodes, "restartPolicy": "None", "workerTemplate": pods}}
    job = {
        "completions": nodes,
        "parallelism": nodes,
        "completionMode": "Indexed",
        "backoffLimit": 0,
        "template": pods,
    }
    if kind == JOB:
        return {**job, "ttlSecondsAfterFinished": KEEP_S}
    return {
        "replicatedJobs": [{"name": "nodes", "template": {"spec": job}}],
        "failurePolicy": {"maxRestarts": 0},
        "ttlSecondsAfterFinished": KEEP_S,
    }


def _pod(kind: WorkloadKind, name: str, labels: Mapping[str, str], options: KubernetesOptions) -> dict[str, Any]:
    mounted = {path: f"volume-{at}" for at, path in enumerate(options.claims)}
    resources: dict[str, Any] = {"requests": options.resources, "limits": options.resources}
    if devices := options.pod.get("resourceClaims"):
        resources["claims"] = [{"name": each.get("name")} for each in devices]
    container = {
        "name": "node",
        "image": options.image,
        "imagePullPolicy": pull_policy(options.image),
        "command": ["python", "-P", "-m", "mesh.engines.node", f"$({kind.rank})"],
        "env": [{"name": "MESH_NODE", "valueFrom": {"secretKeyRef": {"name": name, "key": "entry"}}}],
        "resources": resources,
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        "volumeMounts": [
            *({"name": volume, "mountPath": path} for path, volume in mounted.items()),
            SHARED_MEMORY_MOUNT,
        ],
    }
    return {
        # A LeaderWorkerSet allows only "Always". A restarted node has a stale key and exits.
        "restartPolicy": "Always" if kind == LEADER_WORKER_SET else "Never",
        "terminationGracePeriodSeconds": options.grace_s,
        # With the container's securityContext, this satisfies the `restricted` Pod Security Standard.
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": 1000,
            "runAsGroup": 1000,
            "fsGroup": 1000,
            "fsGroupChangePolicy": "OnRootMismatch",  # a claim may hold a peer's keys, whose modes have to stay
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "containers": [container],
        "volumes": [
            *(
                {"name": volume, "persistentVolumeClaim": {"claimName": options.claims[path]}}
                for path, volume in mounted.items()
            ),
            SHARED_MEMORY,
            *options.pod.get("volumes", ()),
        ],
        **(_together(labels, options.topology) if options.topology else {}),
        **{key: value for key, value in options.pod.items() if key != "volumes"},
    }


def _together(labels: Mapping[str, str], topology: str) -> dict[str, Any]:
    """Build the affinity that places pods with these labels close together. Kueue reads an annotation instead."""
    near = {"labelSelector": {"matchLabels": labels}, "topologyKey": topology}
    preferred = [{"weight": 100, "podAffinityTerm": near}]
    return {"affinity": {"podAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}}}
