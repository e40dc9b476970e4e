"""Spoilt bytes, and what a decoder must do with them. `ISTHMUS_FUZZ` sets how many each decoder is given."""

import contextlib
import functools
import gc
import os
import random
import time

import msgpack
import psutil
from hypothesis import strategies as st

#: What a decoder may need for so many inputs, in seconds of its thread, and keep of all that it is ever given.
INPUTS, INPUTS_S, MEMORY_BYTES = 100, 0.5, 64 << 20
#: Values that stand where others belong.
ODD = (
    None, True, -1, 0, 2**32, 2**64 - 1, 1.5, "", "a", "../..", "\x1b[2J\n", "x" * 70, b"", bytes(16), bytes(64), [],
    [[]], [0] * 99,
)  # fmt: skip


def rounds(usual):
    """How many inputs a decoder is given."""
    return int(os.environ.get("ISTHMUS_FUZZ", usual))


@functools.lru_cache(1024)
def _fields(data):
    """The list that msgpack reads in `data`; empty where there is none."""
    try:
        value = msgpack.unpackb(data)
    except Exception:  # msgpack raises half a dozen unrelated classes
        return []
    return value if isinstance(value, list) else []


def spoilt(data, other, chance):
    """Bytes that went wrong in one of several ways, by accident or not; of a msgpack list often one field alone.

    `other` are good bytes of another kind, `chance` is a random.Random.
    """
    fields, draw = _fields(data), chance.random
    if fields and draw() < 0.5:
        changed, at = fields.copy(), int(draw() * len(fields))
        inner = changed[at]
        deeper = type(inner) is bytes and inner and draw() < 0.8
        changed[at] = spoilt(inner, other, chance) if deeper else chance.choice(ODD)
        return msgpack.packb(changed)
    way, at, size = int(draw() * 8), int(draw() * len(data)), 1 + int(draw() * 20)
    match way:
        case 0:
            return data[:at]
        case 1:
            return data[:at] + chance.randbytes(size) + data[at:]
        case 2:
            return data[:at] + data[at + size :]
        case 3:  # repeated
            return data[:at] + data[at : at + size] * size + data[at:]
        case 4:
            return data[:at] + chance.randbytes(size) + data[at + size :]
        case 5:
            return data[:at] + other[int(draw() * len(other)) :]
        case 6:
            return chance.randbytes(int(draw() * 1500))
        case _:
            return data[:at] + bytes([data[at] ^ 1 << int(draw() * 8)]) + data[at + 1 :]


def nearly(*samples):
    """A strategy for valid bytes with up to two replaced. Random bytes hardly ever get past a decoder's first check."""

    def replaced(sample, changes):
        data = bytearray(sample)
        for at, byte in changes:
            data[-1 - at % len(data)] = byte
        return bytes(data)

    changes = st.lists(st.tuples(st.integers(0, max(map(len, samples))), st.integers(0, 255)), max_size=2)
    return st.builds(replaced, st.sampled_from(samples), changes)


def refuses(decode, samples, errors, count):
    """Give `decode` so many spoilt `samples`. It raises `errors`, or returns whether it believed one, which is a fault.

    So is anything else that it raises, an input that takes long, and memory that is kept.
    """
    chance, process = random.Random(1), psutil.Process()
    for _ in range(10):  # what is imported or built at the first use is none of the inputs' time
        with contextlib.suppress(errors):
            decode(spoilt(chance.choice(samples), chance.choice(samples), chance))
    gc.collect()  # nor is going through what the tests before have left
    held_bytes, begun_s = process.memory_info().rss, time.thread_time()
    for number in range(1, count + 1):
        data = spoilt(chance.choice(samples), chance.choice(samples), chance)
        try:
            assert data in samples or not decode(data)
        except errors as error:
            assert "\n" not in str(error), f"input {number}: {data!r}"
        except BaseException as error:
            error.add_note(f"input {number}: {data!r}")
            raise
        if number % INPUTS == 0:
            now_s = time.thread_time()
            assert now_s - begun_s < INPUTS_S, f"the {INPUTS} inputs before {number}"
            begun_s = now_s
    assert process.memory_info().rss - held_bytes < MEMORY_BYTES
