"""The typed codec writes the bytes of the msgpack library, holds bounds, and skips what a later release adds."""

import math
from dataclasses import dataclass
from typing import NamedTuple

import msgpack
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mesh.common.codec import Finite, Malformed, Natural, convert, decode, decode_json, encode, encode_json, trimmed

SCALARS = st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats(allow_nan=False)
VALUES = st.recursive(
    SCALARS | st.text(max_size=300) | st.binary(max_size=300),
    lambda inner: st.lists(inner, max_size=20) | st.dictionaries(st.text(max_size=5), inner, max_size=20),
)


class Row(NamedTuple):
    number: Natural
    seconds: Finite = 0.0


@dataclass(frozen=True)
class Record:
    rows: tuple[Row, ...]
    named: dict[str, Row]
    pair: tuple[str, Row | None]


@given(VALUES)
def test_the_bytes_are_those_of_the_msgpack_library(value):
    assert encode(value) == msgpack.packb(value)
    assert decode(msgpack.packb(value)) == value


def test_a_float_of_numpy_travels_as_a_float():
    assert encode(Row(1, np.float64(0.5))) == msgpack.packb([1, 0.5]) and encode_json(np.float64(0.5)) == b"0.5"


def test_what_a_later_release_adds_is_skipped_at_any_depth():
    later = {"rows": [[1, 2.0, "new"]], "named": {"a": [3, 4.0, []]}, "pair": ["b", [5, 6.0, 7]], "new": 8}
    known = Record((Row(1, 2.0),), {"a": Row(3, 4.0)}, ("b", Row(5, 6.0)))
    assert decode(encode(later), Record) == decode_json(encode_json(later), Record) == convert(later, Record) == known


@pytest.mark.parametrize("row", [[], [-1], [2**63], [True], ["1"], [1, math.nan], [1, math.inf], [-1, 0.0, "new"], {}])
def test_a_value_out_of_its_bounds_is_refused(row):
    with pytest.raises(Malformed):
        decode(encode(row), Row)


@pytest.mark.parametrize(
    "data",
    [b"", b"\x01\x01", b"\x81\x90\x01", b"\xa1\xff", b"\xdd\x7f\xff\xff\xff", b"\x91" * 100_000 + b"\x00"],
    ids=len,
)
def test_bytes_that_are_not_one_value_are_refused(data):
    with pytest.raises(Malformed):
        decode(data)


def test_only_empty_fields_at_the_end_are_trimmed():
    assert [trimmed(row, 1) for row in (Row(0), Row(0, 1.0))] == [(0,), (0, 1.0)]
