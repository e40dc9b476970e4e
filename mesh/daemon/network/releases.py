"""Decides which sites can work together, by the releases that they run. Pure."""

from __future__ import annotations

from collections.abc import Mapping

from mesh.version import PROTOCOL, THIS_RELEASE, Release, mismatch


def incompatible_sites(own: str, published: Mapping[str, object]) -> dict[str, str]:
    """The sites that the site `own` cannot work with, each with a message that names both releases.

    `published` has the sites' gossip entries "release". A site whose entry has not arrived yet counts as compatible.
    """
    return {
        site: mismatch({site: release, own: THIS_RELEASE})
        for site, entry in published.items()
        if site != own and (release := Release.read(entry)) is not None and not release.speaks(PROTOCOL)
    }
