"""Certificates and signing requests of fixed sizes. Real ones vary by some bytes, which would change a trace."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from cryptography import x509

from mesh.identity.certificate import make_csr, make_site_certificate

_SIGNATURE_BYTES, _SERIAL_BITS = 71, 152


@contextmanager
def fixed_sizes() -> Iterator[None]:
    """Within this block, authorities and sites sign again until the result has the usual size."""
    with (
        patch("mesh.identity.authority.authority.make_site_certificate", _certificate),
        patch("mesh.identity.site.make_csr", _request),
    ):
        yield


def _certificate(*arguments: Any, **options: Any) -> bytes:
    while True:
        made = x509.load_der_x509_certificate(der := make_site_certificate(*arguments, **options))
        if len(made.signature) == _SIGNATURE_BYTES and made.serial_number.bit_length() > _SERIAL_BITS:
            return der


def _request(*arguments: Any, **options: Any) -> bytes:
    while True:
        if len(x509.load_der_x509_csr(der := make_csr(*arguments, **options)).signature) == _SIGNATURE_BYTES:
            return der
