"""Runs the ranks of a collective, and computes the sums that they must get."""

from __future__ import annotations

import threading

import pytest
import torch

from tests.support.transport.harness import connect_pair
from transport import TransportError, open_fabric
from transport.collectives.ranks import Group


@pytest.fixture(scope="module", autouse=True)
def one_thread():
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


def run(size, work, *, backend="memory", key=None, **options):
    """Run work(group) for every rank in a thread of its own; give the results in the order of the ranks."""
    fabrics = [open_fabric(backend) for _ in range(size)]
    channels = [{} for _ in range(size)]
    for low in range(size):
        for high in range(low + 1, size):
            channels[low][high], channels[high][low] = connect_pair(fabrics[low], fabrics[high], key=key)
    results, errors = [None] * size, []

    def one(rank):
        try:
            results[rank] = work(Group(rank, size, channels[rank], **options))
        except TransportError as error:
            results[rank] = error
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=one, args=(rank,)) for rank in range(size)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
        assert not thread.is_alive()
    for fabric in fabrics:
        fabric.linger_s = 0.01
        fabric.close()
    if errors:
        raise errors[0]
    return results


def noise(rank, shape, dtype):
    generator = torch.Generator().manual_seed(rank)
    values = torch.randn(shape, generator=generator) * 10 ** (rank % 3)
    return values.to(dtype) if dtype.is_floating_point else (values * 10).to(dtype)


def summed(size, shape, dtype):
    """The sum in the order of the ranks, of 16-bit floats in float32 with one rounding at the end."""
    wide = torch.float32 if dtype in (torch.bfloat16, torch.float16) else dtype
    total = noise(0, shape, dtype).to(wide)
    for rank in range(1, size):
        total = total + noise(rank, shape, dtype).to(wide)
    return total.to(dtype)
