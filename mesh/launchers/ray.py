"""The Ray launcher: a site's nodes are actors in a placement group, each on its own machine.

    python -m mesh.launchers.ray

is the Ray driver. It is a separate process because Ray's client has many threads, and a driver's resources end with it.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from importlib.util import find_spec
from typing import Any, Final

from pydantic import BaseModel, ConfigDict

from mesh.common.codec import convert
from mesh.errors import ConfigError, MeshError, one_line
from mesh.launchers import node
from mesh.launchers.contract import NodeInvitation
from mesh.launchers.options import read_options
from mesh.processes.interpreter import pip_install, python_module
from mesh.processes.pipe_calls import PipeCalls
from mesh.processes.requests import ChildRequest, Emit, serve

logger = logging.getLogger(__name__)

#: The interval at which the driver reports that it is still waiting for machines.
WAIT_S: Final = 30.0


class RayOptions(BaseModel):
    """`engine_options` of this engine: a Ray cluster's address, and what each node takes of a machine.

    `resources` are Ray's custom ones.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    address: str = "auto"
    cpus: float = 1
    gpus: float = 0
    resources: dict[str, float] = {}

    @property
    def bundle(self) -> dict[str, float]:
        """The resources of one node as a bundle of a Ray placement group, such as `{"CPU": 4, "GPU": 1}`."""
        return {"CPU": self.cpus, **({"GPU": self.gpus} if self.gpus else {}), **self.resources}


class RunNodes(ChildRequest[str]):
    """Run a site's nodes until one ends, and say why it did. The events are lines for the log."""

    site: str
    options: dict[str, Any]
    nodes: int
    entry: NodeInvitation


class Ray:
    """The launcher that runs a site's nodes as Ray actors. See `RayOptions` for `options`. Raises ConfigError."""

    def __init__(self, options: Mapping[str, Any], site: str) -> None:
        if find_spec("ray") is None:
            raise ConfigError(f"engine=ray needs Ray: {pip_install('ray')}")
        self._options = read_options(RayOptions, options)
        self._site = site

    async def start(self, nodes: int, entry: NodeInvitation) -> None:
        """Prepare the request for `nodes` machines, which `watch` makes: they last only as long as its driver."""
        self._request = RunNodes(self._site, self._options.model_dump(), nodes, entry)

    async def watch(self) -> str:
        """Run the driver until a node ends, and return why. The driver is killed then, or if this is cancelled."""
        try:
            async with PipeCalls(python_module("mesh.launchers.ray"), "the driver for Ray").running() as driver:
                reply = await driver.ask(self._request.message(), math.inf, lambda line: logger.info(line["event"]))
            return self._request.result(reply["ok"])
        except MeshError as error:
            return str(error)

    async def stop(self) -> None:
        """Do nothing: Ray stops the actors of a driver that has ended, and releases their resources."""


class NodeActor:
    """The Ray actor that runs one node. `ray logs actor --err` shows the node's log."""

    def run(self, entry: NodeInvitation, rank: int, cores: int) -> str:
        """Run a node until the peer closes the connection. Returns why the node ended."""
        try:
            node.run(entry, rank, cores)
        except MeshError as error:
            return str(error)
        return "the peer has ended the connection"


def run_nodes(order: RunNodes, emit: Emit) -> str:
    """Be the Ray driver: start one actor per node, and return as soon as any node ends. Ray restarts none."""
    import ray
    from ray.exceptions import RayError
    from ray.util.placement_group import placement_group
    from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

    options, count, entry = RayOptions(**order.options), order.nodes, order.entry
    try:
        ray.init(address=options.address, namespace="isthmus", log_to_driver=False, logging_level=logging.ERROR)
        group = placement_group([options.bundle] * count, strategy="STRICT_SPREAD")
        while not group.wait(WAIT_S):
            emit(f"waits for {count} machines of Ray's with {options.bundle} each")
        actors = [
            ray.remote(NodeActor)
            .options(
                name=f"{order.site}-{entry.gang}-n{rank}",
                num_cpus=options.cpus,
                num_gpus=options.gpus,
                resources=options.resources,
                scheduling_strategy=PlacementGroupSchedulingStrategy(group, placement_group_bundle_index=rank),
            )
            .remote()
            for rank in range(count)
        ]
        cores = max(1, int(options.cpus))  # Ray accounts for CPUs but does not enforce the limit
        ended, _ = ray.wait([actor.run.remote(entry, rank, cores) for rank, actor in enumerate(actors)])
        return f"a node has ended: {ray.get(ended[0])}"
    except (RayError, ConnectionError, ValueError, RuntimeError, ImportError) as error:
        return f"Ray: {_explained(error, options.address)}"


def _explained(error: Exception, address: str) -> str:
    """Describe a Ray error in one line, with advice if this machine has no raylet, which a driver needs."""
    if "node to connect to" not in str(error):
        return one_line(error)[:500]
    return (
        f"this machine is no node of the cluster at {address}, and the peer has to run on one: join it with "
        f"`ray start --address={address} --num-cpus=0 --num-gpus=0`"
    )


if __name__ == "__main__":
    serve(lambda message, emit: {"ok": run_nodes(convert(message["body"], RunNodes), emit)})
