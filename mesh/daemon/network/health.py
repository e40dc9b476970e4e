"""Compares the mesh with who should be in it, and names the cause of each difference. No I/O.

`mesh status`, `mesh reach`, `mesh doctor`, the page and the metrics all show this one list.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from difflib import get_close_matches
from typing import Any, Final, NamedTuple

from mesh.common.address import outbound_site
from mesh.gossip.membership.absent import KnownSite
from mesh.protocol.observed import OWNER, Observed
from topology.network.pair_report import PairReport

#: A certificate with fewer days left should have been renewed weeks ago.
EXPIRY_DAYS: Final = 60


class Problem(NamedTuple):
    """Something that is wrong with a site, a pair, an address or a job. `cause` is a word for programs."""

    where: str
    cause: str
    found: str
    advice: str


@dataclass(frozen=True, kw_only=True)
class Observations:
    """What the peer of `site` knows of the mesh's health."""

    site: str
    #: Every site that it has met, also before a restart, and itself.
    known: Sequence[KnownSite]
    #: The site with the cluster's authority; empty without a cluster.
    issuer: str = ""
    revoked: Collection[str] = ()
    #: Why each address does not answer, while the site is alone.
    unanswered: Mapping[str, str] = field(default_factory=dict)
    #: The two addresses of each site that runs twice.
    namesakes: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    #: For each site, those to which its path drops large packets.
    black_holes: Mapping[str, Collection[str]] = field(default_factory=dict)
    #: The pairs that have no path, not even through a relay.
    pathless: Sequence[PairReport] = ()
    #: Why each host name does not resolve here, of those that did before.
    unresolved: Mapping[str, str] = field(default_factory=dict)
    #: The seconds by which a site's clock is ahead, where that is too much.
    clocks_off_s: Mapping[str, float] = field(default_factory=dict)
    certificate_days: Mapping[str, float] = field(default_factory=dict)
    #: For each site that shares no protocol with this peer, the message that says which to upgrade.
    incompatible: Mapping[str, str] = field(default_factory=dict)
    #: See `mesh.daemon.power.service.Power.described`.
    power: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    #: The mesh's jobs, by id.
    jobs: Mapping[str, Observed] = field(default_factory=dict)


def problems(seen: Observations) -> list[Problem]:
    """List what is wrong. If this site is shut out, that is all: it says nothing about the others."""
    if seen.site in seen.revoked or any(f" {seen.site} was revoked" in why for why in seen.unanswered.values()):
        advice = f"to return, move `identity` out of its data directory, and join by `mesh invite --site {seen.site}`"
        return [Problem(seen.site, "revoked", "was revoked, so all other sites ignore it", advice)]
    others = [each for each in seen.known if each.site != seen.site and each.site not in seen.revoked]
    away = {site for site, each in seen.power.items() if each["is_asleep"] or each["is_waking"]}
    others = [each for each in others if each.site not in away]
    sleeping = {known.address for known in seen.known if known.site in away}
    seen = replace(
        seen, unanswered={address: why for address, why in seen.unanswered.items() if address not in sleeping}
    )
    if seen.site in seen.namesakes and all(each.state != "alive" for each in others):
        return list(clones(seen.namesakes))
    return [
        *clones(seen.namesakes),
        *_missing(seen, others),
        *_pathless(seen, others),
        *_unresolved(seen),
        *_black_holes(seen, others),
        *_incompatible(seen, others),
        *_expiring(seen),
        *_power(seen),
        *_shortfalls(seen),
    ]


def _shortfalls(seen: Observations) -> Iterator[Problem]:
    for job, observed in seen.jobs.items():
        for each in observed.shortfalls:
            advice = "bring that site back" if each.cause == OWNER else f"see `mesh explain {job}`"
            yield Problem(f"job {job}", each.cause, each.found, advice)


def _power(seen: Observations) -> Iterator[Problem]:
    for site, each in sorted(seen.power.items()):
        if each["failure"]:
            yield Problem(site, "sleep", f"did not sleep: {each['failure']}", "see its `mesh logs`")
        if each["obstacle"] and each["is_asleep"]:
            yield Problem(site, "wake", f"is passed over: {each['obstacle']}", f"see `mesh logs` at {each['waker']}")
        for key, (found, advice) in each["flaws"].items():
            yield Problem(site, "recipe", f"has a {key} that would fail: {found}", advice)
        for name, stop in each["failed_stops"].items():
            advice = f"stop its machine yourself, and see `wake.{name}.stop_command` and `mesh logs` at {site}"
            if stop["is_charged"]:
                yield Problem(name, "stop", f"was not stopped, and costs money: {stop['failure']}", advice)
            else:
                yield Problem(name, "wake", f"may still run, and is not charged any more: {stop['failure']}", advice)
        for name in each.get("unmet", ()):
            spellings = {known.site.casefold(): known.site for known in seen.known if known.site not in (site, name)}
            meant = get_close_matches(name.casefold(), spellings, n=1)
            advice = f"write [wake.{spellings[meant[0]]}], or " if meant else ""
            found = f"has [wake.{name}], and has never seen a site of that name up"
            yield Problem(site, "recipe", found, f"{advice}start {name} once while {site} runs")


def clones(namesakes: Mapping[str, tuple[str, str]]) -> Iterator[Problem]:
    """Describe the sites that run twice."""
    for site, (holder, claimant) in sorted(namesakes.items()):
        found = f"was started twice: at {holder}, and a clone at {claimant}, which is kept out"
        yield Problem(
            site, "clone", found, "stop one, remove its copy of the data directory, and invite it by another name"
        )


def _missing(seen: Observations, others: Sequence[KnownSite]) -> Iterator[Problem]:
    hubs, reasons = _lost_hubs(seen, others), dict(seen.unanswered)
    is_alone = all(each.state != "alive" for each in others)
    for site, address, _, state in others:
        if site in seen.clocks_off_s or state == "alive" or (state == "left" and site not in hubs):
            continue
        why = f" ({reasons.pop(address)})" if address in reasons else ""
        check = "its machine is awake and online" if outbound_site(address) else f"its port {address} is open"
        advice = f"see if its peer runs and {check}"
        if state == "left":
            yield Problem(site, "hub_down", "is the hub, and was stopped", f"run `mesh up -d` at {site}")
        elif site in hubs:
            advice += ", and if this machine is online" if is_alone else ""
            yield Problem(site, "hub_down", f"is the hub, and does not answer{why}", advice)
        elif hubs and outbound_site(address):
            yield Problem(site, "missing", "cannot be found while the hub is down", f"bring {' or '.join(hubs)} back")
        else:
            yield Problem(
                site, "missing", f"does not answer{why}", f"{advice}; if it is gone for good, `mesh forget {site}`"
            )
    for site, ahead_s in sorted(seen.clocks_off_s.items()):
        found = f"is ignored, because its clock is {ahead_s:+.0f} s from the one here"
        yield Problem(site, "clock", found, "let both machines set their clocks by NTP")
    for address, reason in reasons.items():
        yield Problem(address, "alone", reason, "this site is alone until that is mended")


def _lost_hubs(seen: Observations, others: Sequence[KnownSite]) -> list[str]:
    """The open sites, if this site depends on them and none answers."""
    is_open = [each for each in others if not outbound_site(each.address)]
    if seen.issuer in ("", seen.site) or any(each.state == "alive" for each in is_open):
        return []
    is_outbound = any(outbound_site(each.address) == seen.site for each in seen.known)
    if not is_outbound and any(each.state == "alive" for each in others):
        return []  # this site is a hub itself
    return [each.site for each in is_open if each.site == seen.issuer or (is_outbound and each.state != "left")]


def _pathless(seen: Observations, others: Sequence[KnownSite]) -> Iterator[Problem]:
    live = {seen.site, *(each.site for each in others if each.state == "alive")}
    for report in seen.pathless:
        if live.issuperset(report.sites):
            yield Problem(" - ".join(report.sites), "no_path", f"has no path: {report.why}", report.advice)


def _unresolved(seen: Observations) -> Iterator[Problem]:
    for host, why in sorted(seen.unresolved.items()):
        found = f"does not resolve at {seen.site} ({why}), so its last address is used"
        yield Problem(host, "dns", found, f"see if the name server of {seen.site} works, and knows that name")


def _black_holes(seen: Observations, others: Sequence[KnownSite]) -> Iterator[Problem]:
    live = {seen.site, *(each.site for each in others if each.state == "alive")}
    pairs = {" - ".join(sorted((site, end))) for site, ends in seen.black_holes.items() for end in ends if end in live}
    for pair in sorted(pairs):
        found = "drops large packets (an MTU black hole), so smaller ones are sent"
        yield Problem(pair, "large_packets", found, "turn on MSS clamping at the router, or lower the machine's MTU")


def _incompatible(seen: Observations, others: Sequence[KnownSite]) -> Iterator[Problem]:
    for each in others:
        if each.state == "alive" and each.site in seen.incompatible:
            yield Problem(each.site, "release", "is left out of plans", seen.incompatible[each.site])


def _expiring(seen: Observations) -> Iterator[Problem]:
    for site, days in sorted(seen.certificate_days.items()):
        if days < EXPIRY_DAYS:
            found = f"has a certificate that expires in {days:.0f} days" if days > 0 else "has an expired certificate"
            yield Problem(
                site, "certificate", found, f"it is renewed when it reaches {seen.issuer}: see its `mesh logs`"
            )
