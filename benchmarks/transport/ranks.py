"""Runs the ranks of a group in separate connected processes, for benchmarks of collectives and pairs.

    python -m benchmarks.transport.ranks BACKEND SEAL RANK SIZE

is one rank. It prints its address, reads everybody's from its standard input, and then a task a line, to which it
answers with the seconds that it took, "error" and a line, or nothing more when its input ends.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from typing import Any

from benchmarks.transport.answers import answer_of
from benchmarks.transport.rows import LeftOut

#: Seconds that a rank waits for another one, in a task or while they connect.
TASK_S = 60.0
#: Seconds that a rank may take to answer. A rank reports its own timeouts, so one that stays silent is stuck.
ANSWER_S = 1.5 * TASK_S
#: Untimed messages before each measurement. ucx_perftest gets the same number.
WARM_UP = 5


class Ranks:
    """`size` processes, each with a channel to each other one. Made by `open_ranks`."""

    def __init__(self, command: Sequence[str], size: int, *, answer_s: float = ANSWER_S) -> None:
        """`command` starts one rank; its number and `size` are appended."""
        self._size = size
        self._answer_s = answer_s
        self._processes = [
            subprocess.Popen(
                [*command, str(rank), str(size)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                env={**os.environ, "OMP_NUM_THREADS": "1"},
                text=True,
            )
            for rank in range(size)
        ]

    def meet(self) -> None:
        """Let the ranks open their channels. Raises LeftOut where one cannot."""
        addresses = [self._answer(rank, "its start") for rank in range(self._size)]
        key = os.urandom(32).hex()
        self._tell(" ".join([key, *addresses]))

    def run(self, task: str) -> float:
        """Let every rank do `task`; the seconds that the slowest took. Raises LeftOut where one could not."""
        self._tell(task)
        answers = [self._answer(rank, task) for rank in range(self._size)]
        try:
            return max(float(answer) for answer in answers)
        except ValueError:
            failed = next(answer for answer in answers if answer.startswith("error"))
            raise LeftOut(f"{task}: {failed.removeprefix('error ')}") from None

    def close(self) -> None:
        """End the processes."""
        for process in self._processes:
            process.kill()
        for process in self._processes:
            process.wait()
            for stream in (process.stdin, process.stdout):
                if stream is not None:
                    with contextlib.suppress(BrokenPipeError):
                        stream.close()

    def _tell(self, line: str) -> None:
        for rank, process in enumerate(self._processes):
            assert process.stdin is not None
            try:
                process.stdin.write(line + "\n")
                process.stdin.flush()
            except BrokenPipeError:
                raise LeftOut(f"rank {rank} of {self._size} has ended") from None

    def _answer(self, rank: int, task: str) -> str:
        return answer_of(self._processes[rank], self._answer_s, f"{task}: rank {rank} of {self._size}")


@contextlib.contextmanager
def open_ranks(backend: str, size: int, *, seal: bool) -> Iterator[Ranks]:
    """Start `size` ranks, connect them, and yield them."""
    command = (sys.executable, "-m", "benchmarks.transport.ranks", backend, "sealed" if seal else "open")
    ranks = Ranks(command, size)
    try:
        ranks.meet()
        yield ranks
    finally:
        ranks.close()


# -- one rank


def main(arguments: list[str]) -> int:
    """Run one rank."""
    from transport import Acceptor, TransportError, connect_channel, open_fabric

    backend, seal, rank, size = arguments[0], arguments[1] == "sealed", int(arguments[2]), int(arguments[3])
    fabric = open_fabric(backend)
    acceptor = Acceptor(fabric, fabric.listen())
    print(acceptor.address.hex(), flush=True)
    key_hex, *addresses = sys.stdin.readline().split()
    key = bytes.fromhex(key_hex)
    channels: dict[int, Any] = {}
    for other in range(rank + 1, size):
        acceptor.expect(f"{rank}-{other}".encode(), name=f"rank {other}", key=key, seal=seal)
    for other in range(rank):
        channels[other] = connect_channel(
            fabric,
            bytes.fromhex(addresses[other]),
            name=f"rank {other}",
            key=key,
            hello=f"{other}-{rank}".encode(),
            seal=seal,
        )
    deadline = time.monotonic() + TASK_S
    while len(channels) < size - 1 or not all(channel.established for channel in channels.values()):
        for hello, channel in acceptor.poll():
            channels[int(hello.split(b"-")[1])] = channel
        for channel in channels.values():
            channel.check()
        if time.monotonic() > deadline:
            return 1
    tasks = _Tasks(rank, size, channels)
    _let_leave(channels)
    for line in sys.stdin:
        what, *numbers = line.split()
        try:
            taken_s = tasks.run(what, *map(int, numbers))
            _let_leave(channels)
            print(taken_s, flush=True)
        except (TransportError, RuntimeError, ImportError) as error:
            print(f"error {str(error).splitlines()[0]}", flush=True)
    return 0


def _let_leave(channels: dict[int, Any]) -> None:
    """Flush the channels: nothing drives them while this process waits for its next task."""
    for channel in channels.values():
        while channel.pending_bytes:
            channel.check()
            channel.fabric.progress()


class _Tasks:
    def __init__(self, rank: int, size: int, channels: dict[int, Any]) -> None:
        self._rank = rank
        self._size = size
        self._channels = channels
        self._groups: dict[int, Any] = {}
        self._gloo: Any = None
        self._pair: Any = None

    def run(self, what: str, nbytes: int, count: int, extra: int = 0) -> float:
        """Run a task `count` times, and return the seconds per iteration."""
        task: Callable[[int, int, int], float] = {
            "reduce": self._reduce,
            "gloo": self._gloo_reduce,
            "lockstep": self._lockstep,
            "echo": self._echo,
            "stream": self._stream,
        }[what]
        return task(nbytes, count, extra)

    def _reduce(self, nbytes: int, count: int, beside: int) -> float:
        """The seconds of one all-reduce. With `beside` 1 the ranks share memory; with 0 they send messages."""
        import torch

        from transport.collectives.ranks import Group

        torch.set_num_threads(1)
        group = self._groups.get(beside)
        if group is None:
            group = self._groups[beside] = Group(self._rank, self._size, self._channels, beside=bool(beside))
        tensor = torch.zeros(nbytes // 4)
        with torch.inference_mode():
            for _ in range(2):
                group.all_reduce_(tensor, TASK_S)
            began = time.perf_counter()
            for _ in range(count):
                group.all_reduce_(tensor, TASK_S)
            return (time.perf_counter() - began) / count

    def _lockstep(self, nbytes: int, count: int, variant: int) -> float:
        from benchmarks.transport.lockstep import Lockstep

        self._pair = self._pair or Lockstep(self._rank, self._channels[1 - self._rank], TASK_S)
        return float(self._pair.run(nbytes, count, variant))

    def _gloo_reduce(self, nbytes: int, count: int, port: int) -> float:
        import torch
        from torch import distributed

        torch.set_num_threads(1)
        if self._gloo is None:
            # gloo's default timeout is half an hour, which a rank would wait for one that could not open the port.
            distributed.init_process_group(
                "gloo",
                init_method=f"tcp://127.0.0.1:{port}",
                rank=self._rank,
                world_size=self._size,
                timeout=timedelta(seconds=TASK_S),
            )
            self._gloo = distributed
        tensor = torch.zeros(nbytes // 4)
        for _ in range(2):
            distributed.all_reduce(tensor)
        began = time.perf_counter()
        for _ in range(count):
            distributed.all_reduce(tensor)
        return (time.perf_counter() - began) / count

    def _echo(self, nbytes: int, count: int, _: int) -> float:
        """Send `count` round trips, and return the one-way seconds."""
        return self._timed(self._turns, nbytes, count) / 2

    def _stream(self, nbytes: int, count: int, _: int) -> float:
        """Send `count` messages one way and one reply, and return the seconds per message."""
        return self._timed(self._flow, nbytes, count)

    def _timed(self, work: Callable[[Any, bytearray, int], None], nbytes: int, count: int) -> float:
        channel, payload = self._channels[1 - self._rank], bytearray(nbytes)
        work(channel, payload, WARM_UP)
        began = time.perf_counter()
        work(channel, payload, count)
        return (time.perf_counter() - began) / count

    def _turns(self, channel: Any, payload: bytearray, count: int) -> None:
        for _ in range(count):
            if self._rank == 0:
                channel.send(b"", payload)
                channel.receive(TASK_S)
            else:
                ticket = channel.send(b"", channel.receive(TASK_S).payload)
        while self._rank == 1 and not ticket.done:  # a long message needs its sender to poll until it is complete
            channel.check()
            channel.fabric.progress()

    def _flow(self, channel: Any, payload: bytearray, count: int) -> None:
        if self._rank == 1:
            for _ in range(count):
                channel.receive(TASK_S)
            channel.send(b"done")
            return
        most = max(4 << 20, 2 * len(payload))
        for _ in range(count):
            channel.send(b"", payload)
            while channel.pending_bytes > most:
                channel.fabric.wait(TASK_S)
                channel.check()
        channel.receive(TASK_S)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
