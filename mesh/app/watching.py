"""The tasks that find out why a peer is alone, and whether a site runs twice, for its log and its `problems`."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Final

import trio

from mesh.app.bootstrap import Bootstrap
from mesh.app.peer import Peer
from mesh.common.address import outbound_site
from mesh.config import PeerConfig
from mesh.daemon.network.health import Problem, clones
from mesh.daemon.network.seeds import complain_while_alone
from mesh.gossip import Gossip

logger = logging.getLogger(__name__)

LOOK_S: Final = 2.0
#: The lost members that are asked why they do not answer, of perhaps a thousand.
ASKED: Final = 4


def watch_health(config: PeerConfig, base: Bootstrap, peer: Peer) -> None:
    """Start the tasks. They end the peer with SiteNameTaken if it is a newcomer whose name another process has."""

    def namesakes() -> dict[str, tuple[str, str]]:
        tunnelled = {} if base.switch is None else base.switch.namesakes.recent(trio.current_time())
        return base.gossip.namesakes() | tunnelled

    peer.namesakes = namesakes
    base.nursery.start_soon(base.gossip.hold_name)
    base.nursery.start_soon(_log_clones, namesakes)
    base.nursery.start_soon(_explain_solitude, config, base, peer.unanswered)


async def _log_clones(namesakes: Callable[[], Mapping[str, tuple[str, str]]]) -> None:
    logged: set[Problem] = set()
    while True:
        await trio.sleep(LOOK_S)
        present = set(clones(namesakes()))
        for problem in sorted(present - logged):
            logger.warning("%s %s: %s", problem.where, problem.found, problem.advice)
        logged = present


async def _explain_solitude(config: PeerConfig, base: Bootstrap, reasons: dict[str, str]) -> None:
    gossip = base.gossip

    async def has_company(timeout_s: float) -> bool:
        with trio.move_on_after(timeout_s):
            await _until(gossip, config.site, alone=False)
            return True
        return False

    while True:
        known = gossip.known() if base.cluster is not None else []
        lost = [each.address for each in known if each.state == "dead" and not outbound_site(each.address)]
        addresses = dict.fromkeys((*config.join, *lost[:ASKED]))
        await complain_while_alone(
            has_company, addresses, base.cluster, gossip.incompatible, config.proxy, reasons=reasons
        )
        if base.cluster is None:
            return  # only a cluster shuts a member out later
        await _until(gossip, config.site, alone=True)


async def _until(gossip: Gossip, site: str, *, alone: bool) -> None:
    """Wait until `site` is the only live member, or until it is not."""
    with gossip.events("") as events:
        while alone != all(each.site == site or each.state in ("dead", "left") for each in gossip.members()):
            await events.receive()
