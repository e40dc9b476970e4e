"""Encodes and decodes messages, stored records and children's replies by their declared types. Pure.

    class Failure(NamedTuple):
        seq_ids: Annotated[list[Natural], Meta(min_length=1)]
        reason: str = ""

    failure = decode(encode(failure), Failure)

A named tuple travels as an array. A dataclass, a `TypedDict` or a `msgspec.Struct` travels as a map. Readers skip the
trailing items and the keys that they do not know, so a later release may add some. A bound on one value is part of its
type. A rule between fields raises ValueError in `__post_init__`, or follows the call of `decode`.
"""

from __future__ import annotations

import json
import sys
from contextlib import suppress
from functools import cache
from typing import Annotated, Any, Final, cast, overload

import msgpack
import msgspec
from msgspec import Meta, inspect

Buffer = bytes | bytearray | memoryview
#: msgspec would otherwise take base64 text for these.
_BINARY: Final = (bytes, bytearray)

#: An integer that is not negative, and fits 64 bits with a sign.
Natural = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Positive = Annotated[int, Meta(ge=1, le=2**63 - 1)]
#: Like every float with bounds, these refuse NaN.
Finite = Annotated[float, Meta(ge=-sys.float_info.max, le=sys.float_info.max)]
Share = Annotated[float, Meta(ge=0, le=1)]


class Malformed(ValueError):
    """Data does not have its declared type. The text names the place: "Expected `int` >= 0 - at `$[0][2]`"."""


def _builtin(value: object) -> object:
    """Convert a value of a subclass of a builtin type, such as numpy's float64, which msgspec refuses."""
    for kind in (float, int, str, bytes):
        if isinstance(value, kind):
            return kind(cast("Any", value))
    raise TypeError(f"{type(value).__name__} cannot be part of a message")


_ENCODER: Final = msgspec.msgpack.Encoder(enc_hook=_builtin)


def encode(value: object) -> bytes:
    """Serialise a value as msgpack. Raises TypeError, or OverflowError for an integer of more than 64 bits."""
    return _ENCODER.encode(value)


def encode_json(value: object) -> bytes:
    """Serialise a value as one line of JSON. Raises TypeError."""
    return json.dumps(msgspec.to_builtins(value, enc_hook=_builtin)).encode()


def trimmed(row: Any, always: int) -> tuple[Any, ...]:
    """The fields of a named tuple: its first `always`, and the others up to the last that is not empty or zero."""
    end = len(row)
    while end > always and not row[end - 1]:
        end -= 1
    return tuple(row[:end])


@overload
def decode[T](data: Buffer, kind: type[T], *, max_items: int = -1) -> T: ...
@overload
def decode(data: Buffer, kind: Any = Any, *, max_items: int = -1) -> Any: ...
def decode(data: Buffer, kind: Any = Any, *, max_items: int = -1) -> Any:
    """Parse one msgpack value of the type `kind`, whose arrays have at most `max_items` each. Raises Malformed."""
    value = _unpacked(data, max_array_len=max_items)
    return value if kind is Any else convert(value, kind)


def decode_small[T](data: Buffer, kind: type[T], max_items: int) -> T:
    """Like `decode`, for data that nobody has vouched for: maps are bounded too, and extensions have no content."""
    return convert(_unpacked(data, max_array_len=max_items, max_map_len=max_items, max_ext_len=0), kind)


def _unpacked(data: Buffer, **limits: int) -> Any:
    try:
        # msgspec's parser would take arrays as keys where a type is open, and a sender can make their hashes collide.
        return msgpack.unpackb(data, **limits)
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise Malformed(str(error) or "it is not msgpack") from None


@overload
def decode_exactly[T](data: Buffer, kind: type[T]) -> T: ...
@overload
def decode_exactly(data: Buffer, kind: Any) -> Any: ...
def decode_exactly(data: Buffer, kind: Any) -> Any:
    """Parse msgpack of a layout that never grows and has no `Any`. Stops at the first wrong item. Raises Malformed."""
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except (msgspec.MsgspecError, UnicodeError) as error:
        raise Malformed(str(error)) from None


@overload
def decode_json[T](data: bytes | str, kind: type[T]) -> T: ...
@overload
def decode_json(data: bytes | str, kind: Any = Any) -> Any: ...
def decode_json(data: bytes | str, kind: Any = Any) -> Any:
    """Parse one JSON value of the type `kind`. Raises Malformed."""
    try:
        # Unlike msgspec's parser, this one reads the infinities and the undecodable file names that it writes.
        value = json.loads(data)
    except ValueError, RecursionError:
        raise Malformed("it is not JSON") from None
    return convert(value, kind)


@overload
def convert[T](value: object, kind: type[T]) -> T: ...
@overload
def convert(value: object, kind: Any) -> Any: ...
def convert(value: object, kind: Any) -> Any:
    """Build a `kind` from the lists, dicts and scalars of a value that is decoded already. Raises Malformed."""
    try:
        try:
            return msgspec.convert(value, kind, builtin_types=_BINARY)
        except msgspec.ValidationError as error:
            # msgspec refuses a named tuple with more items than it has fields, which only a later release sends.
            if not str(error).startswith("Expected `array` of length"):
                raise
            return msgspec.convert(_known(value, _shape(kind)), kind, builtin_types=_BINARY)
    except (msgspec.MsgspecError, UnicodeError) as error:
        raise Malformed(str(error)) from None
    except RecursionError:
        raise Malformed("it is nested too deeply") from None


def convert_valid[S: msgspec.Struct](value: Any, kind: type[S]) -> S:
    """Like `convert`, for a struct whose fields all have defaults: a malformed field takes its default."""
    with suppress(Malformed):
        return convert(value, kind)
    valid = {}
    for key in kind.__struct_encode_fields__:
        with suppress(Malformed, KeyError, TypeError):
            convert({key: value[key]}, kind)
            valid[key] = value[key]
    return convert(valid, kind)


def _known(value: Any, shape: inspect.Type) -> Any:
    """Return a decoded value without the items that its named tuples do not declare."""
    match shape, value:
        case inspect.UnionType(types=options), _:
            for option in options:
                value = _known(value, option)
        case inspect.NamedTupleType(fields=fields), [*items]:
            return [_known(item, field.type) for field, item in zip(fields, items, strict=False)]
        case inspect.TupleType(item_types=types), [*items] if len(items) == len(types):
            return list(map(_known, items, types, strict=True))
        case inspect.CollectionType(item_type=each), [*items]:
            return [_known(item, each) for item in items]
        case inspect.DictType(value_type=each), dict():
            return {key: _known(item, each) for key, item in value.items()}
        case inspect.DataclassType() | inspect.TypedDictType() | inspect.StructType(), dict():
            return value | {
                f.encode_name: _known(value[f.encode_name], f.type) for f in shape.fields if f.encode_name in value
            }
    return value


_shape: Final = cache(inspect.type_info)
