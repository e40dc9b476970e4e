"""The certificate of the guest port.

It signs itself and is no authority, so a guest who trusts it trusts this site for its own host only.
"""

from __future__ import annotations

import ipaddress
import re
from datetime import datetime, timedelta
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from mesh.identity.keys import PrivateKey, fingerprint

#: Guests hold a copy, so a renewal would lock them out.
VALIDITY: Final = timedelta(days=3650)


def make_guest_certificate(key: PrivateKey, host: str, now: datetime) -> bytes:
    """A certificate (PEM) that names `host`. Raises ValueError if nobody could call that host."""
    public = key.public_key()
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"Isthmus guests {fingerprint(public).hex()[:8]}")])
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + VALIDITY)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(x509.SubjectAlternativeName([_name(host)]), critical=False)
        .sign(key, hashes.SHA256())
        .public_bytes(serialization.Encoding.PEM)
    )


def _name(host: str) -> x509.GeneralName:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        if re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9.-]{0,252}", host):
            return x509.DNSName(host)
        raise
    if address.is_unspecified:
        raise ValueError(host)
    return x509.IPAddress(address)
