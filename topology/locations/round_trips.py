"""The round trip between two locations, from the published figures in `regions.toml`.

A *place* is a city or an area with data centres. A *location* is the name of a place, or of a region of AWS, Azure or
Google Cloud there, or of a zone of that region.

1. Two locations in one place are `SAME_PLACE_MS` apart, as the zones of a region are at most.
2. Two Azure regions get Azure's figure. Other pairs get AWS's figure for their places, or else Azure's, because the
   clouds' cables follow much the same routes.
3. A place without a figure is joined to all others by `MS_PER_KM` of distance, and the shortest way counts.

Example: no table has Ohio (us-east-2). It lies 485 km or 10 ms from Virginia, which is 86 ms from Frankfurt. So Ohio is
96 ms from Frankfurt.
"""

from __future__ import annotations

import math
import re
import tomllib
import unicodedata
from functools import cache
from importlib.resources import files
from typing import Any, Final, NamedTuple

from topology.checks import nearest

SAME_PLACE_MS: Final = 2.0
#: Light in fibre needs 0.01 ms for a kilometre and back, and routes over land are about twice as long as the distance.
MS_PER_KM: Final = 0.02
_EARTH_RADIUS_KM: Final = 6371.0
#: A zone of AWS, "us-east-1a", or of Google Cloud, "us-east1-b".
_ZONE: Final = re.compile(r"(.+-\d+)[a-z]|(.+[a-z]\d+)-[a-z]")
#: "Europe (Frankfurt)" at AWS, "(Europe) West Europe" at Azure, and "europe-west3 (Frankfurt)" at Google Cloud.
_LABEL: Final = re.compile(r"([^()]*)\(([^()]*)\)([^()]*)")
#: The areas of AWS's labels.
_AWS_AREA: Final = re.compile(
    r"us-(east|west)|europe|eu|asia-pacific|canada(-west)?|mexico|south-america|middle-east|israel|africa"
)


class Location(NamedTuple):
    """A region of the cloud `provider`, or without a provider the place itself."""

    name: str
    place: str
    provider: str = ""
    zone: str = ""


class RoundTrip(NamedTuple):
    """A round trip in milliseconds, and a few words for users on where the figure comes from."""

    ms: float
    source: str


def find_location(text: str) -> Location | None:
    """Look up a location in any case, also as a portal shows it ("West Europe"). Returns None for an unknown one.

    Of "Frankfurt, Germany" only the part before the comma counts.
    """
    name = text.partition(",")[0]
    if (label := _LABEL.fullmatch(name)) is None:
        return _named(name)
    before, within, after = label.groups()
    if not after.strip() and _AWS_AREA.fullmatch("-".join(_words(before))):
        if (inner := _named(within)) is not None:
            return _locations().get(_data()["places"][inner.place].get("aws"), inner)
        return _locations().get(_data()["aws_labels"].get("-".join(_words(f"{before} {within}"))))
    return _named(after) or _named(before)


def location_guess(text: str) -> str:
    """A sentence on which place a name is taken for, if a part of it was passed over; else empty."""
    if "," not in text or (location := find_location(text)) is None:
        return ""
    latitude, longitude = coordinates(location.place)
    return f"{text!r} is {location.place}, at latitude {latitude:g} and longitude {longitude:g}"


def _words(text: str) -> list[str]:
    """The words of a name in lower case, without accents and full stops."""
    letters = (each for each in unicodedata.normalize("NFKD", text.casefold()) if not unicodedata.combining(each))
    return re.sub(r"[_.]", " ", "".join(letters)).split()


def _named(text: str) -> Location | None:
    words = _words(text)
    name = "-".join(words)
    if (zone := _ZONE.fullmatch(name)) and (region := _locations().get(zone[1] or zone[2])):
        return region._replace(zone=name)
    # Hyphens matter: us-east-1 is in Virginia, and us-east1 in South Carolina.
    return _locations().get(_data()["other_names"].get(name, name)) or _locations().get("".join(words))


def location_hint(text: str) -> str:
    """The end of an error message about an unknown location."""
    hint = nearest(text, _locations(), "known")
    return hint if hint.endswith("?") else "write the nearest region of AWS, Azure or Google Cloud, such as 'us-east-1'"


def coordinates(place: str) -> tuple[float, float]:
    """A place's latitude and longitude in degrees. Raises KeyError for an unknown place."""
    latitude, longitude = _data()["places"][place]["at"]
    return latitude, longitude


@cache
def round_trip(one: Location, other: Location) -> RoundTrip:
    """The round trip between two different sites at these locations."""
    if one.place == other.place:
        return RoundTrip(SAME_PLACE_MS, "one place")
    both_azure = one.provider == other.provider == "azure"
    if not both_azure and other.place in _table("aws").get(one.place, ()):
        return RoundTrip(_table("aws")[one.place][other.place], "published for AWS")
    if other.place in _table("azure").get(one.place, ()):
        return RoundTrip(_table("azure")[one.place][other.place], "published for Azure")
    return RoundTrip(max(SAME_PLACE_MS, round(_shortest_ms(one.place, other.place), 0)), "estimated by distance")


@cache
def _shortest_ms(one: str, other: str) -> float:
    table = _table("azure")
    if one in table:
        return table[one][other] if other in table else _shortest_ms(other, one)
    return min(_distance_ms(one, other), *(_distance_ms(one, via) + _shortest_ms(via, other) for via in table))


@cache
def _distance_ms(one: str, other: str) -> float:
    """The round trip that follows from the great-circle distance of two places."""
    north, east = map(math.radians, coordinates(one))
    other_north, other_east = map(math.radians, coordinates(other))
    cosine = math.sin(north) * math.sin(other_north)
    cosine += math.cos(north) * math.cos(other_north) * math.cos(east - other_east)
    return math.acos(min(1.0, cosine)) * _EARTH_RADIUS_KM * MS_PER_KM


@cache
def _table(provider: str) -> dict[str, dict[str, float]]:
    """A provider's published milliseconds by place and place."""
    table: dict[str, dict[str, float]] = {}
    for place, row in _data()["rtt_ms"][provider].items():
        to_earlier = dict(zip(table, map(float, row), strict=True))
        for earlier, rtt_ms in to_earlier.items():
            table[earlier][place] = rtt_ms
        table[place] = to_earlier | {place: 0.0}
    return table


@cache
def _locations() -> dict[str, Location]:
    locations = {}
    for place, entry in _data()["places"].items():
        locations[place] = Location(place, place)
        locations |= {name: Location(name, place, key) for key, name in entry.items() if key != "at"}
    return locations


@cache
def _data() -> dict[str, Any]:
    return tomllib.loads(files("topology.locations").joinpath("regions.toml").read_text("utf-8"))
