"""Calibrates this site's devices while the site is idle.

A peer that is new on its machine serves at once, with estimated speeds. When it has been idle for a while, a
low-priority process measures the devices. If a job needs them meanwhile, that process is stopped, and another starts
later. On a machine that other programs keep busy, the peer gives up until its next start.

llama.cpp measures the CPU. PyTorch measures it too, but only after the site's first job that needs PyTorch.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from mesh.app.idle import rest, unless_busy
from mesh.devices.local import LocalDevice
from mesh.errors import MeshError

logger = logging.getLogger(__name__)

#: How long the site must have been idle: somebody who has just started a peer is about to send it a request.
REST_S: Final = 10.0
#: How many calibrations may fail or be disturbed by other programs. The wait doubles after each.
MAX_FAILURES: Final = 3


async def calibrate_when_idle(
    measure: Callable[[], Awaitable[Sequence[LocalDevice]]],
    busy: Callable[[], bool],
    found: Callable[[Sequence[LocalDevice]], None],
) -> None:
    """Run `measure` whenever the site is idle and pass the results to `found`, until every device is calibrated.

    `busy()` returns whether jobs are loading or computing here. It gives up after `MAX_FAILURES`.
    """
    failures = 0

    async def measured() -> Sequence[LocalDevice]:
        logger.info("calibrating the devices, unless a job needs them meanwhile")
        try:
            return await measure()
        except MeshError as error:
            logger.warning("the devices keep their preliminary speeds for now: %s", error)
            return ()

    while failures < MAX_FAILURES:
        await rest(busy, REST_S * 2**failures)
        devices = await unless_busy(busy, measured)
        if devices:
            found(devices)
            if not any(local.device.preliminary for local in devices):
                logger.info("the devices are calibrated")
                return
        failures += devices is not None
    logger.warning("calibration gives up after %d tries: restart the peer when the machine is quiet", failures)
