"""The words by which a file or a flag means sites: their names, their regions and their locations."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from topology.checks import nearest
from topology.errors import abridged
from topology.files.document import FormatError, shown
from topology.locations.round_trips import Location, find_location
from topology.placement import in_regions
from topology.snapshot import Site


class SiteNames:
    """Resolves names to sites. `place` is the key or the flag that an error names."""

    def __init__(self, sites: Iterable[Site], locations: Mapping[str, Location] | None = None) -> None:
        #: The names of each site's devices.
        self.devices: dict[str, list[str]] = {}
        self._regions: dict[str, set[str]] = {}
        for site in sites:
            self.devices[site.name] = [device.name for device in site.devices]
            if site.region:
                self._regions.setdefault(site.region, set()).add(site.name)
        for name, location in (locations or {}).items():
            for region in filter(None, (location.name, location.place, location.zone)):
                self._regions.setdefault(region, set()).add(name)

    def site(self, name: str, place: str) -> str:
        """Return the name of a site. Raises FormatError if there is no such site."""
        if name not in self.devices:
            raise FormatError(place, f"no site is named {shown(name)}: {_hint(name, self.devices)}")
        return name

    def matching(self, name: str) -> set[str]:
        """The site of this name, or else the sites of the region, the location or the pattern of regions (`eu-*`)."""
        if name in self.devices:
            return {name}
        if name in self._regions:
            return self._regions[name]
        if (location := find_location(name)) and (there := self._regions.get(location.zone or location.name)):
            return there
        return {site for region, sites in self._regions.items() if in_regions(region, [name]) for site in sites}

    def expand(self, names: Iterable[str], place: str) -> tuple[str, ...]:
        """The sorted sites that match any of these names. Raises FormatError for a name that matches none."""
        sites: set[str] = set()
        for name in names:
            if not (matching := self.matching(name)):
                raise self.unknown(name, place)
            sites |= matching
        return tuple(sorted(sites))

    def unknown(self, name: str, place: str) -> FormatError:
        """The error for a name that matches no site."""
        hint = _hint(name, {*self.devices, *self._regions})
        return FormatError(place, f"no site is named {shown(name)} or lies there: {hint}")


def _hint(name: str, known: Collection[str]) -> str:
    hint = nearest(name, known, "known")
    return hint if hint.endswith("?") else f"known are {abridged(sorted(known), 12)}"
