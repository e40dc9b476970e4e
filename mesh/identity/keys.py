"""P-256 keys: creating, storing, signing, key agreement. gRPC's TLS accepts no Ed25519 certificates.

A key's fingerprint is the SHA-256 of its SubjectPublicKeyInfo. The hash of a certificate can be changed by encoding it
again (Nebula CVE-2026-25793), that of a key cannot.
"""

from __future__ import annotations

import hashlib
import stat
from collections.abc import Callable
from pathlib import Path

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature, encode_dss_signature
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from mesh.common.atomic_file import write_atomically
from mesh.common.stored_formats import check_folder, mark_folder
from mesh.errors import ConfigError
from mesh.identity.errors import Damaged

PrivateKey = ec.EllipticCurvePrivateKey
PublicKey = ec.EllipticCurvePublicKey
#: Returns unpredictable bytes: os.urandom, or a test's own.
Entropy = Callable[[int], bytes]

FINGERPRINT_BYTES = 32
SIGNATURE_BYTES = 64
POINT_BYTES = 65
#: A private key as a number.
SECRET_BYTES = 32
#: A key file is 241 bytes; nothing larger is read.
MAX_FILE_BYTES = 1 << 20
_ECDSA = ec.ECDSA(hashes.SHA256())
#: The order of the group of P-256 (SEC 2, 2.4.2).
_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551


def new_key() -> PrivateKey:
    """Generate a P-256 private key."""
    return ec.generate_private_key(ec.SECP256R1())


def fingerprint(key: PublicKey) -> bytes:
    """Return the SHA-256 hash of a public key, which identifies it independently of any certificate."""
    return hashlib.sha256(
        key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    ).digest()


def public_point(key: PublicKey) -> bytes:
    """Encode a public key as an uncompressed elliptic curve point of 65 bytes."""
    return key.public_bytes(serialization.Encoding.X962, serialization.PublicFormat.UncompressedPoint)


def from_point(point: bytes) -> PublicKey:
    """Decode a public key from an uncompressed P-256 point. Raises Damaged if the point is not on the curve."""
    try:
        return ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), point)
    except ValueError:
        raise Damaged("public key: not a point of P-256") from None


def secret_of(key: PrivateKey) -> bytes:
    """Return a private key's scalar as 32 bytes."""
    return key.private_numbers().private_value.to_bytes(SECRET_BYTES)


def from_secret(secret: bytes) -> PrivateKey:
    """Rebuild a private key from its 32-byte scalar. Raises Damaged if the scalar is invalid."""
    try:
        return ec.derive_private_key(int.from_bytes(secret), ec.SECP256R1())
    except ValueError:
        raise Damaged("private key: not one of P-256") from None


def sign(key: PrivateKey, context: str, message: bytes) -> bytes:
    """Return a 64-byte ECDSA signature (r, s). `context` keeps a signature for one purpose from being used for
    another.
    """
    r, s = decode_dss_signature(key.sign(_in_context(context, message), _ECDSA))
    return r.to_bytes(32) + s.to_bytes(32)


def verified(key: PublicKey, context: str, message: bytes, signature: bytes) -> bool:
    """Whether `key` signed `message` in `context`. Never raises."""
    if len(signature) != SIGNATURE_BYTES:
        return False
    r, s = int.from_bytes(signature[:32]), int.from_bytes(signature[32:])
    if not (0 < r < _ORDER and 0 < s < _ORDER):
        return False
    try:
        key.verify(encode_dss_signature(r, s), _in_context(context, message), _ECDSA)
    except InvalidSignature:
        return False
    return True


def _in_context(context: str, message: bytes) -> bytes:
    """Prefix a message with its context. The result never starts like DER (0x30), so it cannot pass for a
    certificate.
    """
    return b"isthmus " + context.encode() + b"\0" + message


def agree(key: PrivateKey, other: PublicKey) -> bytes:
    """Return the 32-byte ECDH shared secret of two keys."""
    return key.exchange(ec.ECDH(), other)


def derive(secret: bytes, salt: bytes, info: bytes, size: int = 32) -> bytes:
    """A key derived from a secret (HKDF-SHA256, RFC 5869)."""
    return HKDF(hashes.SHA256(), size, salt, info).derive(secret)


def seal_to(receiver: PublicKey, context: str, data: bytes, entropy: Entropy) -> bytes:
    """Encrypt `data` for the holder of `receiver`'s private key, by ECDH with an ephemeral key.

    The sender is not authenticated.
    """
    ephemeral = new_key()
    point = public_point(ephemeral.public_key())
    nonce = entropy(12)
    key = _sealing_key(agree(ephemeral, receiver), point, receiver, context)
    return point + nonce + AESGCM(key).encrypt(nonce, data, None)


def open_sealed(key: PrivateKey, context: str, data: bytes) -> bytes:
    """Decrypt the output of `seal_to`. Raises Damaged."""
    if len(data) < POINT_BYTES + 12 + 16:
        raise Damaged(f"{context}: too short")
    point, nonce, rest = data[:POINT_BYTES], data[POINT_BYTES : POINT_BYTES + 12], data[POINT_BYTES + 12 :]
    try:
        secret = agree(key, from_point(point))
        return AESGCM(_sealing_key(secret, point, key.public_key(), context)).decrypt(nonce, rest, None)
    except Damaged:
        raise
    except Exception:  # InvalidTag, or a point of low order
        raise Damaged(f"{context}: not sealed to this site's key, or changed on the way") from None


def _sealing_key(secret: bytes, point: bytes, receiver: PublicKey, context: str) -> bytes:
    return derive(secret, point, b"isthmus seal " + context.encode() + b"\0" + fingerprint(receiver))


def private_folder(path: Path) -> None:
    """Create a folder that only its owner can enter. Raises ConfigError."""
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        path.chmod(0o700)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be made private ({error.strerror}); give another data directory") from None


def write_private(path: Path, content: bytes) -> None:
    """Replace a file atomically; only its owner can read it at any time. Raises ConfigError."""
    try:
        write_atomically(path, content, mode=0o600)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be written ({error.strerror}); check the data directory") from None


def read_file(path: Path) -> bytes:
    """Read a file of at most `MAX_FILE_BYTES`. Raises ConfigError if it is missing, unreadable or too large."""
    try:
        with path.open("rb") as file:
            content = file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read ({error.strerror}); check the data directory") from None
    if len(content) > MAX_FILE_BYTES:
        raise ConfigError(f"{path}: is not a file of an identity; check the data directory")
    return content


def save_key(path: Path, key: PrivateKey) -> None:
    """Write a private key, mode 0600. Raises ConfigError."""
    write_private(path, key_pem(key))


def key_pem(key: PrivateKey) -> bytes:
    """A private key as PKCS #8 in PEM, for files and TLS."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def load_key(path: Path) -> PrivateKey:
    """Read a private key. Raises ConfigError if it is invalid, or if group or others have access to the file."""
    content = read_file(path)
    mode = stat.S_IMODE(path.stat().st_mode)
    if mode & 0o077:
        raise ConfigError(
            f"{path}: private key with mode {mode:04o}; others may have read it: chmod 600, or replace it"
        )
    try:
        key = serialization.load_pem_private_key(content, None)
    except ValueError, TypeError:
        raise ConfigError(f"{path}: not a private key; restore it from a backup") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey) or not isinstance(key.curve, ec.SECP256R1):
        raise ConfigError(f"{path}: not a P-256 key; restore it from a backup")
    return key


def versioned_folder(path: Path) -> None:
    """Create a private folder with a format version file. Raises ConfigError, also if it has a newer format."""
    check_folder(path)
    private_folder(path)
    try:
        mark_folder(path)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be written ({error.strerror}); check the data directory") from None
