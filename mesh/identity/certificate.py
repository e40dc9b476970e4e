"""X.509 certificates of a cluster: creating, requesting and checking them.

There is one authority and no intermediates. A site's certificate has its name twice: once for TLS (see `COMMON_NAME`
and `tls_name`), and as the URI `isthmus://CLUSTER-ID/SITE`, which everything else uses.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from mesh.errors import ConfigError
from mesh.identity.errors import Damaged, Expired, ForeignCluster, NotYetValid
from mesh.identity.keys import PrivateKey, PublicKey, fingerprint, new_key

#: Every site's certificate has this name, so that TLS can connect to a seed whose site is not known yet.
COMMON_NAME = "peer.isthmus"
SCHEME = "isthmus://"
#: Site names are what `mesh up --site` takes: safe in a URI, a file name and a terminal.
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
#: Short enough that a certificate with the longest names still fits in a gossip hello (see `sealing.seal`).
CLUSTER_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,31}")
CLUSTER_ID_BYTES = 16
MAX_CERTIFICATE_BYTES = 900
MAX_REQUEST_BYTES = 900
#: A site's certificate is renewed after two thirds of this.
SITE_VALIDITY_S = 365 * 86400
AUTHORITY_VALIDITY_S = 20 * 365 * 86400
#: New certificates are backdated by this much, for sites whose clock is behind.
BACKDATED_S = 3600
#: 2025-01-01 in Unix time, before the first release. An authority's certificate is valid from then, so that no clock
#: that was ahead can date it into the future.
EARLIEST_S = 1_735_689_600


def is_plausible(now: float) -> bool:
    """Whether a clock may be right, so that a certificate from its future is replaced. One that was reset is not."""
    return now >= EARLIEST_S


def check_site(site: str) -> str:
    """Validate a site name and return it. Raises ConfigError."""
    if not NAME.fullmatch(site):
        raise ConfigError(f"site {site!r}: write up to 63 letters, digits, '.', '_' or '-', a letter or digit first")
    return site


def tls_name(site: str) -> str:
    """Return the DNS name unique to a site's certificate, to pin a connection to it (`ssl_target_name_override`)."""
    return f"s{hashlib.sha256(site.encode()).hexdigest()[:32]}.isthmus"


@dataclass(frozen=True)
class SiteCertificate:
    """A parsed certificate that the authority signed. Only `Anchor.check` creates it."""

    der: bytes
    site: str
    public_key: PublicKey
    fingerprint: bytes
    not_before_s: int
    not_after_s: int

    @property
    def holder(self) -> str:
        """The name of the site that the certificate was issued to."""
        return self.site

    @cached_property
    def key_id(self) -> bytes:
        """8 bytes that identify the key in datagrams."""
        return self.fingerprint[:8]

    @cached_property
    def pem(self) -> bytes:
        """The certificate in PEM format, for TLS."""
        return to_pem(self.der)

    def check_time(self, now: float) -> None:
        """Raise NotYetValid or Expired if `now` is outside the validity period."""
        if now < self.not_before_s:
            raise NotYetValid(
                f"certificate of {self.site}: valid in {self.not_before_s - now:.0f} s by the clock here: correct it"
            )
        if now > self.not_after_s:
            ago = f"{(now - self.not_after_s) / 86400:.1f} days ago"
            raise Expired(f"certificate of {self.site}: expired {ago} by the clock here: correct that, or renew it")

    def wants_renewal(self, now: float) -> bool:
        """Whether two thirds of the certificate's validity period have passed."""
        return now > self.not_before_s + (self.not_after_s - self.not_before_s) * 2 / 3


class ClaimedNames(NamedTuple):
    """The cluster and site names in an unverified certificate, for error messages."""

    cluster: str
    site: str


def claimed(der: bytes) -> ClaimedNames | None:
    """Extract the cluster and site names from a certificate without verifying it. None if it is not a site's."""
    try:
        certificate = x509.load_der_x509_certificate(der)
        identifier, _, site = _only_uri(certificate).removeprefix(SCHEME).partition("/")
        name = str(certificate.issuer.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value)
    except Exception:  # as in Anchor
        return None
    if not re.fullmatch(r"[0-9a-f]{32}", identifier) or not CLUSTER_NAME.fullmatch(name) or not NAME.fullmatch(site):
        return None
    return ClaimedNames(f"{name}.{identifier[:8]}", site)


class Anchor:
    """The trust anchor: the certificate of the cluster's authority, the only CA that a site trusts."""

    def __init__(self, der: bytes) -> None:
        """Parse a cluster's CA certificate (DER). Raises Damaged if `der` is not one."""
        if type(der) is not bytes or not 0 < len(der) <= MAX_CERTIFICATE_BYTES:
            raise Damaged("authority certificate: wrong size")
        try:
            certificate = x509.load_der_x509_certificate(der)
            key = certificate.public_key()
            certificate.verify_directly_issued_by(certificate)
            constraints = certificate.extensions.get_extension_for_class(x509.BasicConstraints).value
            uri = _only_uri(certificate)
            name = str(certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value)
        except Exception as error:  # cryptography raises a dozen unrelated classes for what is not a certificate
            raise Damaged(f"authority certificate: not readable ({type(error).__name__})") from None
        identifier = uri.removeprefix(SCHEME)
        if not constraints.ca or not _p256(key) or not re.fullmatch(r"[0-9a-f]{32}", identifier):
            raise Damaged("authority certificate: not the certificate of a cluster")
        if not CLUSTER_NAME.fullmatch(name):
            raise Damaged("authority certificate: not a valid name of a cluster")
        assert isinstance(key, ec.EllipticCurvePublicKey)
        self.der = der
        self.name = name
        self.cluster_id = bytes.fromhex(identifier)
        self.public_key: PublicKey = key
        self.fingerprint = fingerprint(key)
        self.not_before_s = int(certificate.not_valid_before_utc.timestamp())
        self._certificate = certificate

    @property
    def cluster(self) -> str:
        """The cluster's unique name, `NAME.ID`. Gossip and every signature are bound to it."""
        return f"{self.name}.{self.cluster_id.hex()}"

    @cached_property
    def pem(self) -> bytes:
        """The certificate in PEM format."""
        return to_pem(self.der)

    @cached_property
    def tls_root(self) -> bytes:
        """The root certificate for TLS (PEM): the authority's name, key and expiry, valid from `EARLIEST_S`.

        Releases up to 0.5 dated an authority by the clock at its creation, which may have been ahead, and a member
        cannot sign it anew. It need not: TLS trusts a root for its name and key, and does not check its signature
        (RFC 5280, section 6.1.1).
        """
        if self.not_before_s <= EARLIEST_S:
            return self.pem
        own = self._certificate
        builder = _builder(own.subject, own.issuer, self.public_key, EARLIEST_S, own.not_valid_after_utc.timestamp())
        for extension in own.extensions:
            builder = builder.add_extension(extension.value, critical=extension.critical)
        return to_pem(builder.sign(new_key(), hashes.SHA256()).public_bytes(serialization.Encoding.DER))

    @property
    def title(self) -> str:
        """The cluster's name and a short prefix of its id, for messages."""
        return f"{self.name}.{self.cluster_id.hex()[:8]}"

    def member(self, der: bytes, now: float | None) -> SiteCertificate:
        """Verify a peer's certificate like `check`. If it is from another cluster, the error names both clusters."""
        try:
            return self.check(der, now)
        except ForeignCluster, Damaged:
            other = claimed(der)
            if other is None or other.cluster == self.title:
                raise
            raise ForeignCluster(
                f"{other.site} belongs to another cluster, {other.cluster} and not {self.title}"
            ) from None

    def check(self, der: bytes, now: float | None) -> SiteCertificate:
        """Parse and verify a site's certificate. `now` in seconds since 1970; None does not check its validity time.

        Raises Damaged, ForeignCluster, NotYetValid or Expired. Whether its key is revoked is not checked here.
        """
        if type(der) is not bytes or not 0 < len(der) <= MAX_CERTIFICATE_BYTES:
            raise Damaged("certificate: wrong size")
        try:
            certificate = x509.load_der_x509_certificate(der)
            key = certificate.public_key()
            constraints = certificate.extensions.get_extension_for_class(x509.BasicConstraints).value
            uri = _only_uri(certificate)
            not_before = int(certificate.not_valid_before_utc.timestamp())
            not_after = int(certificate.not_valid_after_utc.timestamp())
        except Exception as error:  # as above
            raise Damaged(f"certificate: not readable ({type(error).__name__})") from None
        cluster_id, _, site = uri.removeprefix(SCHEME).partition("/")
        if cluster_id != self.cluster_id.hex():
            raise ForeignCluster("certificate: of another cluster")
        try:
            certificate.verify_directly_issued_by(self._certificate)
        except Exception:  # InvalidSignature, or an algorithm that the authority does not use
            raise Damaged("certificate: not signed by this cluster's authority") from None
        if (
            constraints.ca
            or not isinstance(key, ec.EllipticCurvePublicKey)
            or not _p256(key)
            or not NAME.fullmatch(site)
        ):
            raise Damaged("certificate: not that of a site")
        checked = SiteCertificate(der, site, key, fingerprint(key), not_before, not_after)
        if now is not None:
            checked.check_time(now)
        return checked


def make_authority_certificate(key: PrivateKey, name: str, cluster_id: bytes, now: float) -> bytes:
    """A self-signed certificate (DER) for a new cluster. Raises ConfigError if its name is not valid."""
    if not CLUSTER_NAME.fullmatch(name):
        raise ConfigError(f"cluster {name!r}: write up to 32 letters, digits, '.', '_' or '-', a letter or digit first")
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    builder = _builder(
        subject, subject, key.public_key(), min(now - BACKDATED_S, EARLIEST_S), now + AUTHORITY_VALIDITY_S
    )
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    builder = builder.add_extension(_usage(signs_certificates=True), critical=True)
    builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    builder = builder.add_extension(_names([], f"{SCHEME}{cluster_id.hex()}"), critical=False)
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.DER)


def make_site_certificate(key: PrivateKey, anchor: Anchor, site: str, holder: PublicKey, not_before_s: float) -> bytes:
    """Issue a site's certificate (DER), signed with the CA's `key`.

    It is valid from `not_before_s` for a year plus the hour by which certificates are backdated.
    """
    issuer = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, anchor.name)])
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, check_site(site))])
    until = not_before_s + BACKDATED_S + SITE_VALIDITY_S
    builder = _builder(subject, issuer, holder, not_before_s, until)
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    builder = builder.add_extension(_usage(signs_certificates=False), critical=True)
    builder = builder.add_extension(
        x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False
    )
    builder = builder.add_extension(
        x509.AuthorityKeyIdentifier.from_issuer_public_key(anchor.public_key), critical=False
    )
    names = _names([COMMON_NAME, tls_name(site)], f"{SCHEME}{anchor.cluster_id.hex()}/{site}")
    builder = builder.add_extension(names, critical=False)
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.DER)


def make_csr(key: PrivateKey, site: str) -> bytes:
    """Create a certificate signing request (DER) for `site`, signed with `key`. Raises ConfigError."""
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, check_site(site))])
    request = x509.CertificateSigningRequestBuilder().subject_name(subject).sign(key, hashes.SHA256())
    return request.public_bytes(serialization.Encoding.DER)


def check_csr(der: bytes) -> tuple[str, PublicKey]:
    """Verify a certificate signing request and return its site name and public key. Raises Damaged."""
    if type(der) is not bytes or not 0 < len(der) <= MAX_REQUEST_BYTES:
        raise Damaged("certificate request: wrong size")
    try:
        request = x509.load_der_x509_csr(der)
        names = [str(attribute.value) for attribute in request.subject]
        key = request.public_key()
        holds = request.is_signature_valid
    except Exception as error:  # as in Anchor
        raise Damaged(f"certificate request: not readable ({type(error).__name__})") from None
    if not isinstance(key, ec.EllipticCurvePublicKey) or not _p256(key):
        raise Damaged("certificate request: the key is not of P-256")
    if not holds:
        raise Damaged("certificate request: it is not signed with its own key")
    if len(names) != 1 or not NAME.fullmatch(names[0]):
        raise Damaged("certificate request: not a valid name of a site")
    return names[0], key


def to_pem(der: bytes) -> bytes:
    """Convert a certificate from DER to PEM."""
    return x509.load_der_x509_certificate(der).public_bytes(serialization.Encoding.PEM)


def from_pem(pem: bytes) -> bytes:
    """Convert a certificate from PEM to DER. Raises Damaged."""
    try:
        return x509.load_pem_x509_certificate(pem).public_bytes(serialization.Encoding.DER)
    except ValueError:
        raise Damaged("certificate: not PEM") from None


def _builder(
    subject: x509.Name, issuer: x509.Name, key: PublicKey, start_s: float, end_s: float
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.fromtimestamp(int(start_s), UTC))
        .not_valid_after(datetime.fromtimestamp(int(end_s), UTC))
    )


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )


def _names(dns: Iterable[str], uri: str) -> x509.SubjectAlternativeName:
    return x509.SubjectAlternativeName([*(x509.DNSName(name) for name in dns), x509.UniformResourceIdentifier(uri)])


def _only_uri(certificate: x509.Certificate) -> str:
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    (uri,) = names.get_values_for_type(x509.UniformResourceIdentifier)
    return str(uri)


def _p256(key: object) -> bool:
    return isinstance(key, ec.EllipticCurvePublicKey) and isinstance(key.curve, ec.SECP256R1)
