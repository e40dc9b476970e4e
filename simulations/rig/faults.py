"""The faults of real peers: what they do to a link, and how a time line names them. No I/O."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from simulations.wide_area import MIN_RATE, Line
from topology.scenario import FaultAction, TimedFault

#: Actions after which a site's peer has to be started again.
ENDING_PEERS: Final = frozenset({FaultAction.LOSE, FaultAction.KILL, FaultAction.STOP})
#: By action, the words for the beginning and for the end of a fault of sites.
_WORDS: Final = {
    FaultAction.LOSE: ("the power fails at", "start again"),
    FaultAction.KILL: ("kill -9", "start again"),
    FaultAction.FREEZE: ("SIGSTOP", "SIGCONT"),
    FaultAction.STOP: ("SIGTERM", "start again"),
    FaultAction.DRAIN: ("drain", "undrain"),
    FaultAction.CUT: ("nothing passes to or from", "all links are as before at"),
    FaultAction.RENUMBER: ("a new address for", "start again"),
    FaultAction.FILL_DISK: ("the disk is full at", "the disk has room again at"),
}


def hits_whole_sites(fault: TimedFault) -> bool:
    """Whether a fault hits its sites, and not only a device or the link between them."""
    return not (fault.device or fault.is_link)


def is_power_cut(fault: TimedFault) -> bool:
    """Whether a fault switches the machines of its sites off."""
    return fault.action is FaultAction.LOSE and hits_whole_sites(fault)


def needs_links(fault: TimedFault) -> bool:
    """Whether a fault can only be injected into emulated links, which need network namespaces."""
    return fault.is_link or fault.action is FaultAction.CUT or bool(_impairments(fault))


def line_under(faults: Iterable[TimedFault], source: str, target: str, line: Line) -> Line | None:
    """What `faults` leave of the `line` from `source` to `target`; None if it carries nothing.

    Sites that are cut off or slowed together keep the links among them. Faults that overlap add their delays and
    their losses, and the lowest bandwidth holds.
    """
    for fault in faults:
        if fault.action is FaultAction.ONE_WAY:
            if source == fault.sites[0] and target in fault.sites:
                return None
            continue
        ends_hit = (source in fault.sites) + (target in fault.sites)
        if is_power_cut(fault) and ends_hit:
            return None
        if fault.device or ends_hit != (2 if fault.is_link else 1):
            continue
        if fault.action in (FaultAction.LOSE, FaultAction.CUT) or fault.loss >= 1:
            return None
        if fault.action is FaultAction.SLOW:
            line = replace(
                line,
                rate=max(MIN_RATE, min(line.rate, 8 * fault.bandwidth)),
                rtt_s=line.rtt_s + fault.delay_s,
                loss=1 - (1 - line.loss) * (1 - fault.loss),
            )
    return line


def described(fault: TimedFault) -> tuple[str, str]:
    """The lines of a time line for a fault's beginning and for its end."""
    if fault.action is FaultAction.SLOW:
        slower = [f"computing takes {fault.slowdown:g} times as long at"] if fault.slowdown != 1 else []
        beginning = " and ".join([*slower, *(f"{words} to and from" for words in _impairments(fault))])
        end = "all is as before at"
    elif fault.is_link:
        beginning, end = "nothing passes on", "packets pass again on"
    elif fault.device:
        cause = "failure" if fault.action is FaultAction.LOSE else _WORDS[fault.action][0]
        beginning, end = f"{cause} of the workers at", "workers may run again at"
    else:
        beginning, end = _WORDS[fault.action]
    return f"{beginning} {fault.target}", f"{end} {fault.target}"


def _impairments(fault: TimedFault) -> list[str]:
    stated = (
        (fault.delay_s > 0, f"{fault.delay_s * 1e3:g} ms more"),
        (fault.bandwidth < math.inf, f"{fault.bandwidth * 8e-6:g} Mbit/s"),
        (fault.loss > 0, f"{fault.loss * 100:g} % of packets are lost"),
    )
    return [words for is_stated, words in stated if is_stated]
