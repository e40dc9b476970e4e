"""The errors of authentication. All are `mesh.errors.IdentityError`, so one code crosses gRPC."""

from __future__ import annotations

from mesh.errors import IdentityError


class Damaged(IdentityError):
    """A credential or document is malformed, out of bounds, or has an invalid signature."""


class ForeignCluster(IdentityError):
    """A certificate or token was issued by another cluster's authority."""


class NotYetValid(IdentityError):
    """A credential is not valid yet, which means that this site's clock or the sender's is wrong."""


class Expired(IdentityError):
    """A credential has expired."""


class KeyRevoked(IdentityError):
    """The certificate authority has revoked the site's key."""


class NameTaken(IdentityError):
    """The site name is already registered to another public key."""


class InvitationExpired(Expired):
    """The invitation has expired."""


class InvitationUsed(IdentityError):
    """Another site has used the invitation."""


class InvitationUnknown(IdentityError):
    """The authority does not have the invitation, or the secret is wrong."""


class TokenRevoked(IdentityError):
    """The user's token was revoked."""


def says_revoked(error: Exception, site: str) -> bool:
    """Whether a peer has refused `site` because its key was revoked. Of the class, only the text crosses gRPC."""
    return isinstance(error, IdentityError) and f" {site} was revoked" in f" {error}"
