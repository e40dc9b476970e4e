"""Sets up torch.distributed for FSDP2. Its libraries neither authenticate nor encrypt, so they get the least exposure.

ranks               store                            parameters and gradients
on one machine      a file in a private folder       NCCL or gloo, on the loopback interface
on nodes            none                             the mesh's encrypted channels; nothing else listens
on nodes, unsealed  TCP, on the address of rank 0    NCCL or gloo, on the interface that has the node's address
"""

from __future__ import annotations

import os
import secrets
import shutil
import tempfile
from collections.abc import Callable, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

import psutil
import torch
import torch.distributed as dist
from torch._C._distributed_c10d import FileStore, HashStore, PrefixStore, Store, TCPStore
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from mesh.common import codec
from mesh.errors import RequestError
from mesh.training.sharded.part import RankSetup
from mesh.training.sharded.ranks import WAIT_S, SiteRanks
from transport.place import LOOPBACK, BindAddress, listening

#: The name of a backend that has no collectives. FSDP2 asks its process group only for the rank and the size.
_NO_BACKEND: Final = "channels"
_TIMEOUT: Final = timedelta(seconds=WAIT_S)


class _BareGroup(dist.ProcessGroup):
    """A process group without collectives."""

    def __init__(self, store: Store, rank: int, size: int, timeout: timedelta) -> None:
        initialise: Any = super().__init__  # PyTorch's stubs lack this form, the only one for a subclass
        initialise(rank, size)

    @property
    def group_name(self) -> Any:
        """The name that torch.distributed gives its default group. A group without a backend cannot store one."""
        return "0"


class _ChannelCollective:
    """One of FSDP2's two collectives, as `set_custom_all_gather` and `set_custom_reduce_scatter` take it."""

    def __init__(self, run: Callable[[torch.Tensor, torch.Tensor], None]) -> None:
        self._run = run

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        """Return a buffer for the collective."""
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(self, output_tensor: torch.Tensor, input_tensor: torch.Tensor, **_: object) -> None:
        self._run(output_tensor, input_tensor)


class SiteProcessGroup:
    """This process's default process group, over the ranks of its site. All ranks create it together."""

    def __init__(self, ranks: SiteRanks, setup: RankSetup, device: str, place: BindAddress) -> None:
        """`device` is PyTorch's name for this rank's, and `place` where this machine's workers listen."""
        self.ranks = ranks
        self._folder = ""
        self._over_channels = setup.sealed and not setup.one_machine
        kind = torch.device(device).type
        if kind != "cpu":
            torch.accelerator.set_device_index(device)
        store: Store
        if self._over_channels:
            dist.Backend.register_backend(_NO_BACKEND, _BareGroup, devices=[kind])
            backend, store = _NO_BACKEND, HashStore()
        else:
            backend = dist.get_default_backend_for_device(kind)
            store = self._file_store() if setup.one_machine else self._tcp_store(place)
            _choose_interface(LOOPBACK.host if setup.one_machine else place.host, forced=setup.one_machine)
        dist.init_process_group(backend, store=store, rank=ranks.rank, world_size=ranks.size, timeout=_TIMEOUT)
        self._mesh = init_device_mesh(kind, (ranks.size,))

    def _file_store(self) -> Store:
        if not self.ranks.rank:
            self._folder = tempfile.mkdtemp(prefix="isthmus-ranks-")
        folder = os.fsdecode(self.ranks.share(os.fsencode(self._folder)))
        return FileStore(str(Path(folder, "store")), self.ranks.size)

    def _tcp_store(self, place: BindAddress) -> Store:
        # Left to itself, TCPStore would listen on every address of the machine.
        listener = None if self.ranks.rank else listening(place)
        offer = [place.host, listener.getsockname()[1], secrets.token_hex(16)] if listener else None
        host, port, prefix = codec.decode(self.ranks.share(codec.encode(offer)))
        descriptor = listener.detach() if listener else None
        store = TCPStore(
            host, port, self.ranks.size, not self.ranks.rank, _TIMEOUT, master_listen_fd=descriptor, use_libuv=False
        )
        return PrefixStore(prefix, store)

    def shard(self, module: torch.nn.Module) -> None:
        """Make the module's parameters that no inner unit has a unit of FSDP2, whose gradients are averaged."""
        unit: Any = fully_shard(module, mesh=self._mesh)
        if not hasattr(unit, "set_reduce_scatter_unused_params"):
            raise RequestError(f"FSDP2 of PyTorch {torch.__version__} is too old: 2.13 works")
        unit.set_reduce_scatter_unused_params(True, recurse=False)  # a batch may leave out what another one uses
        unit.set_force_sum_reduction_for_comms(True)
        if self._over_channels:
            unit.set_custom_all_gather(_ChannelCollective(self.ranks.all_gather))
            unit.set_custom_reduce_scatter(_ChannelCollective(self.ranks.reduce_scatter))

    def close(self) -> None:
        """Delete the store's folder. The process group ends with the process."""
        if self._folder:
            shutil.rmtree(self._folder, ignore_errors=True)


def _choose_interface(host: str, *, forced: bool) -> None:
    """Have gloo and NCCL listen on the interface of the address `host`. Only `forced` overrides an operator."""
    found = (name for name, own in psutil.net_if_addrs().items() if any(each.address == host for each in own))
    if (name := next(found, None)) is None:
        raise RequestError(f"no network interface has the address {host}")
    for variable, value in (("GLOO_SOCKET_IFNAME", name), ("NCCL_SOCKET_IFNAME", f"={name}")):
        if forced or variable not in os.environ:
            os.environ[variable] = value
