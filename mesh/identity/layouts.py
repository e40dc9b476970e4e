"""The fields that invitations, signed documents and tokens share, and their strict parser.

These layouts never grow: unlike a message, one with an unknown item is refused.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from msgspec import Meta

from mesh.common.codec import Malformed, decode_exactly
from mesh.identity.certificate import MAX_CERTIFICATE_BYTES, NAME, Anchor
from mesh.identity.errors import Damaged
from mesh.identity.keys import FINGERPRINT_BYTES, SIGNATURE_BYTES, verified

#: Timestamps stay in a range that every library can print (year 2200 at most).
MAX_TIME_S = 7_258_118_400


def sized(least: int, most: int | None = None) -> Meta:
    """The bound of a field of `least` to `most` bytes or items; of exactly `least` without `most`."""
    return Meta(min_length=least, max_length=least if most is None else most)


#: Whole seconds of Unix time.
Moment = Annotated[int, Meta(ge=0, le=MAX_TIME_S)]
Name = Annotated[str, Meta(pattern=rf"\A{NAME.pattern}\Z")]
NameOrEmpty = Annotated[str, Meta(pattern=rf"\A({NAME.pattern})?\Z")]
#: Bytes in a JSON file.
Hex = Annotated[str, Meta(pattern=r"\A([0-9a-fA-F]{2})*\Z")]
Fingerprint = Annotated[bytes, sized(FINGERPRINT_BYTES)]
Signature = Annotated[bytes, sized(SIGNATURE_BYTES)]
CertificateDer = Annotated[bytes, sized(1, MAX_CERTIFICATE_BYTES)]


class Signed(NamedTuple):
    """An encoded statement, and the authority's signature of it."""

    body: bytes
    signature: Signature


def unpack[T](data: object, layout: type[T], what: str, limit_bytes: int) -> T:
    """Parse `data`, which errors call `what`. Its size is checked before anything is parsed. Raises Damaged."""
    if type(data) is not bytes or not 0 < len(data) <= limit_bytes:
        raise Damaged(f"{what}: not between 1 and {limit_bytes} bytes")
    try:
        return decode_exactly(data, layout)
    except Malformed as error:
        raise Damaged(f"{what}: not readable ({error})") from None


def unpack_signed(data: object, anchor: Anchor, context: str, what: str, limit_bytes: int) -> Signed:
    """Parse a statement, and check the authority's signature of it under `context`. Raises Damaged."""
    signed = unpack(data, Signed, what, limit_bytes)
    if not verified(anchor.public_key, context, signed.body, signed.signature):
        raise Damaged(f"{what}: not signed by this cluster's authority")
    return signed
