"""The Kubernetes launcher: a site's nodes are pods, created with kr8s (see `mesh.launchers.manifests`).

A pod is signalled `grace_s` before Kubernetes kills it, so that jobs can move away. The gang's invitation is in a
Secret, which is deleted with the workload.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Any, Final

import trio

from mesh.errors import ConfigError, WorkerError, one_line
from mesh.launchers.contract import NodeInvitation
from mesh.launchers.manifests import JOB, JOB_SET, KINDS, LEADER_WORKER_SET, OWNER, KubernetesOptions, manifests
from mesh.launchers.options import read_options
from mesh.processes.interpreter import pip_install

logger = logging.getLogger(__name__)

#: The interval for polling the pods' status. Nodes that have connected report their own end.
LOOK_S: Final = 15.0
#: The HTTP statuses of a cluster that forbids a kind of workload to this account, or does not have it.
_LACKING: Final = (403, 404)
#: The conditions of a Job or a JobSet that has ended, or will when its last pods have used up `grace_s`.
_ENDED: Final = ("Failed", "FailureTarget", "Complete", "Completed")
_NOT_MADE: Final = "Kubernetes has not made their pods; `kubectl get events --namespace %s` tells why, such as a quota"


class Kubernetes:
    """The launcher that runs a site's nodes as Kubernetes pods. Raises ConfigError.

    See `KubernetesOptions` for `options`. `only_serves` means that the site neither trains nor runs tasks.
    """

    def __init__(self, options: Mapping[str, Any], site: str, *, only_serves: bool) -> None:
        try:
            import kr8s.asyncio
        except ImportError:
            raise ConfigError(f"engine=kubernetes needs kr8s: {pip_install('kr8s')}") from None
        self._options = read_options(KubernetesOptions, options)
        logging.getLogger("httpx").setLevel(logging.WARNING)  # it has a line for each request
        self._kr8s = kr8s
        self._site = site
        usual = LEADER_WORKER_SET if only_serves else JOB_SET
        self._kind = KINDS[self._options.kind] if self._options.kind else usual
        self._held: Any = None
        self._nodes = 0

    async def start(self, nodes: int, entry: NodeInvitation) -> None:
        """Create the Kubernetes workload, then the Secret that its pods wait for. Raises WorkerError."""
        self._nodes = nodes
        try:
            api = await self._kr8s.asyncio.api(context=self._options.context, namespace=self._options.namespace)
            held, secret = manifests(self._kind, self._site, nodes, entry, self._options)
            try:
                await self._hold(api, held)
            except self._kr8s.ServerError as error:
                if self._kind == JOB or error.response is None or error.response.status_code not in _LACKING:
                    raise
                # Kubernetes explains every refusal, but not that it does not know the kind.
                why = _line(error) if isinstance(error.status, dict) else "the cluster does not have them"
                logger.info("this site's nodes are in a Job, as no %s can be made: %s", self._kind.name, why)
                held, secret = manifests(JOB, self._site, nodes, entry, self._options)
                await self._hold(api, held)
            owner = {"apiVersion": held["apiVersion"], "kind": held["kind"], "name": self._held.name}
            secret["metadata"]["ownerReferences"] = [{**owner, "uid": self._held.metadata["uid"]}]
            await (await self._kr8s.asyncio.objects.Secret(secret, api=api)).create()
        except Exception as error:  # of kr8s, of httpx, and whatever reading credentials raises
            raise WorkerError(f"Kubernetes refused the nodes: {_line(error)}") from None

    async def _hold(self, api: Any, held: dict[str, Any]) -> None:
        """Create the Kubernetes workload, after deleting stale ones that a killed run of this peer left behind."""
        kind = self._kr8s.asyncio.objects.new_class(held["kind"], held["apiVersion"])
        selector = {OWNER: held["metadata"]["labels"][OWNER]}
        for left in [each async for each in api.get(kind, label_selector=selector)]:
            await left.delete(propagation_policy="Background")
        self._held = await kind(held, api=api)
        # `create` would have Kubernetes ignore settings that it does not know, such as misspelt ones in `pod`.
        async with api.call_api(
            "POST",
            version=held["apiVersion"],
            url=self._held.endpoint,
            namespace=self._held.namespace,
            params={"fieldValidation": "Strict"},
            json=held,
        ) as answer:
            self._held.raw = answer.json()

    async def watch(self) -> str:
        """Wait until the workload has ended or is deleted, and return the reason. Meanwhile log why pods are
        pending.
        """
        name, pod = f"{self._held.kind} {self._held.name}", self._kr8s.asyncio.objects.Pod
        selector = {"app.kubernetes.io/instance": self._held.name}
        not_made = _NOT_MADE % self._held.namespace
        logged: list[str] = []
        while True:
            await trio.sleep(LOOK_S)
            try:
                await self._held.refresh()
                pods = self._held.api.get(pod, namespace=self._held.namespace, label_selector=selector)
                states = [each.raw.get("status", {}) async for each in pods]
                if why := ended(self._held.raw.get("status", {}), states):
                    return f"{name} has ended: {why}"
                waits = [not_made] * (self._nodes - len(states)) + waiting(states)
                if waits and waits != logged:
                    logger.info("%d nodes of this site wait: %s", len(waits), waits[0])
                logged = waits
            except self._kr8s.NotFoundError:
                return f"{name} was deleted"
            except Exception as error:
                logger.info("Kubernetes does not say how %s is: %s", name, _line(error))

    async def stop(self) -> None:
        """Delete the workload, if there is one, with its pods and Secret."""
        held, self._held = self._held, None
        if held is None:
            return
        try:
            await held.delete(propagation_policy="Background")
        except self._kr8s.NotFoundError:
            pass
        except Exception as error:
            logger.warning("%s %s could not be deleted: %s", held.kind, held.name, _line(error))


def ended(status: Mapping[str, Any], pods: Sequence[Mapping[str, Any]]) -> str:
    """Return why a gang has ended, from the status of its workload and pods, or "" if it has not.

    A LeaderWorkerSet never finishes, so a restarted container counts as the end.
    """
    for condition in status.get("conditions", ()):
        if condition["type"] in _ENDED and condition["status"] == "True":
            return str(condition.get("message") or condition["type"])
    for container in _containers(pods):
        if container.get("restartCount"):
            last = container.get("lastState", {}).get("terminated", {})
            return f"a node has ended with exit code {last.get('exitCode', 'unknown')}"
    return ""


def waiting(pods: Sequence[Mapping[str, Any]]) -> list[str]:
    """List why pods are pending, from their status: they are unscheduled or waiting for their image."""
    conditions = [each for pod in pods for each in pod.get("conditions", ())]
    places = [each for each in conditions if (each["type"], each["status"]) == ("PodScheduled", "False")]
    images = [each.get("state", {}).get("waiting", {}) for each in _containers(pods)]
    found = [*places, *(each for each in images if "Image" in each.get("reason", ""))]
    return [str(each.get("message") or each.get("reason")) for each in found]


def _containers(pods: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    return [each for pod in pods for each in pod.get("containerStatuses", ())]


def _line(error: Exception) -> str:
    return one_line(error)[-500:] or type(error).__name__
