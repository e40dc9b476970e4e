"""What sites have told a job about their devices, which its later plans respect."""

from __future__ import annotations

from dataclasses import dataclass, field

from mesh.errors import MeshError, is_device_fault
from mesh.wire.v1 import peer_pb2
from topology.slots import device_of


@dataclass
class DeviceFeedback:
    """The devices (`site/device`) that compute a job's model wrongly, or whose spare memory is wanted back."""

    #: By device: how it differs from the CPU on this model (`mesh.worker.checks.device_check`).
    faulty: dict[str, str] = field(default_factory=dict)
    #: By device: how many spare bytes its site lets the job keep, and when it last reported that.
    _reclaimed: dict[str, tuple[int, float]] = field(default_factory=dict)

    def note_refusal(self, worker: str, error: MeshError) -> None:
        """Record why a worker did not load. If its device differs from the CPU, further plans leave that out."""
        if is_device_fault(error):
            self.faulty[device_of(worker)] = str(error).removeprefix(f"{worker.partition('/')[2]}: ")

    def note_reclaim(self, site: str, event: peer_pb2.WorkerEvent, now: float) -> None:
        """Record that a site wants spare memory of the job back."""
        self._reclaimed[f"{site}/{event.device}"] = (event.reclaim.keep_bytes, now)

    def spare_limits(self, since: float) -> dict[str, int]:
        """The spare bytes that the job may keep on each device whose site has reclaimed some from that time on."""
        return {device: size for device, (size, at) in self._reclaimed.items() if at >= since}
