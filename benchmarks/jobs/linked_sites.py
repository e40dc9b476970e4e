"""Peers with identities in network namespaces, with one thread each and emulated links between them."""

from __future__ import annotations

import contextlib
import itertools
import math
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from simulations.processes import Fleet, Place, SiteSpec, wait_calibrated, wait_converged
from simulations.wide_area import HomeLine, Line, Sites, WideAreaUnavailable, enter

DEVICE: Final = "cpu,threads=1,memory=6GiB"
TIMEOUT_S: Final = 600.0
#: How long calibrated peers may take to measure their links.
MEASURING_S: Final = 120
#: The links while llama.cpp sends its weights, which takes round trips for each tensor.
LOADING: Final = Line(1e10, 0.0, queue_bytes=1 << 24)
LOADING_HOME: Final = HomeLine(1e10, 1e10, 0.01)
FIRST: Final = "site0"


@contextlib.contextmanager
def namespaces(count: int) -> Iterator[Sites]:
    """Make the sites' namespaces. This process enters the first one for good."""
    with contextlib.ExitStack() as stack:
        try:
            spaces = stack.enter_context(Sites(count))
            enter(spaces.spaces[0])
        except (WideAreaUnavailable, OSError) as error:
            raise SystemExit(f"no links can be emulated: {error}") from None
        yield spaces


def connect(spaces: Sites, line: Line, home: HomeLine | None = None) -> None:
    """Give all links the same `line`, and put each site behind `home` if there is one."""
    for one, other in itertools.permutations(range(len(spaces.spaces)), 2):
        spaces.set(one, other, line)
    if home is not None:
        for site in range(len(spaces.spaces)):
            spaces.set_home(site, home)


def peers(places: Sequence[Place], llama_library: Path | None, speeds: Sequence[str] = ()) -> Fleet:
    """A peer for each place, not yet started. `speeds` are appended to the sites' `--device` options."""
    named = {f"site{number}": place for number, place in enumerate(places)}
    settings = {} if llama_library is None else {"llama_library": str(llama_library.resolve())}
    sites = [SiteSpec(name, (DEVICE + speed,)) for name, speed in itertools.zip_longest(named, speeds, fillvalue="")]
    return Fleet(sites, settings=settings, places=named, http=True)


def wait_measured(fleet: Fleet, line: Line, *, calibrated: bool = True) -> None:
    """Wait until the peers are `calibrated`, which would disturb llama.cpp's turns, and have measured `line`.

    Exits if they do not.
    """
    for _ in range(MEASURING_S):
        unmeasured = [
            link
            for link in (wait_calibrated if calibrated else wait_converged)(fleet, FIRST, TIMEOUT_S).links
            if not (link.bandwidth_measured and math.isclose(link.rtt_s, line.rtt_s, rel_tol=0.25, abs_tol=0.005))
        ]
        if not unmeasured:
            return
        time.sleep(1)
    raise SystemExit(f"the peers did not measure a bandwidth and {line.rtt_s * 1e3:g} ms: {unmeasured[0]}")
