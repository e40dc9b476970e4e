"""Small clusters in temporary folders; the clock is a number."""

from types import SimpleNamespace

import pytest

from mesh.identity.authority.authority import Authority
from mesh.identity.invitation import Invitation
from mesh.identity.site import Joiner

NOW = 1_800_000_000.0


@pytest.fixture
def cluster(tmp_path):
    """An authority with its first site "oslo", and `join(site)` for more, each in a folder of its name or another."""
    first = Authority.create_cluster(tmp_path / "oslo", "acme", "oslo", NOW)
    authority = Authority.load(tmp_path / "oslo")

    def join(site, now=NOW, folder=None):
        invitation = Invitation.parse(authority.invite(now, ["127.0.0.1:7700"], site=site))
        joining = Joiner(tmp_path / (folder or site), invitation, site)
        return joining.finish(authority.redeem(joining.request, now), now)

    return SimpleNamespace(authority=authority, oslo=first, join=join, folder=tmp_path, now=NOW)


@pytest.fixture
def stranger(tmp_path):
    """The first site of another cluster, of the same name, with a site of the same name."""
    return Authority.create_cluster(tmp_path / "stranger", "acme", "oslo", NOW)
