"""Field types for values with units: "500 GB", "1 Gbit/s", "1 h 30 min", "2/min" and "0.5 %".

A size, rate or time without its unit is refused, because `duration = 45` may mean seconds or minutes.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Annotated, Any, Final

from pydantic import BeforeValidator, Field

from topology.files.document import QUOTED, mistake, shown
from topology.network.nodes import MAX_SLOWDOWN
from topology.network.paths import MAX_LINK_BANDWIDTH, MAX_LOSS, MAX_RTT_S
from topology.snapshot import MAX_PRICE
from topology.units import format_bit_rate, is_ambiguous_rate, parse_bytes, parse_rate

#: The longest timeline, in seconds.
MAX_DURATION_S: Final = 7 * 86400.0

_SECONDS: Final = {
    unit: seconds
    for seconds, units in (
        (1e-6, "us \N{GREEK SMALL LETTER MU}s microsecond microseconds"),
        (1e-3, "ms msec millisecond milliseconds"),
        (1.0, "s sec secs second seconds"),
        (60.0, "m min mins minute minutes"),
        (3600.0, "h hr hrs hour hours"),
        (86400.0, "d day days"),
    )
    for unit in units.split()
}
_NUMBER: Final = r"(\d+(?:\.\d+)?|\.\d+)"
_TIME_PART: Final = rf"{_NUMBER}\s*([^\W\d]+)\s*"
_FREQUENCY: Final = rf"{_NUMBER}\s*(?:r|reqs?|requests?|query|queries|calls?)?\s*(?:/|per |every |an? |[rq]p)\s*(.+)"
#: How providers spell rates out, and the short form of each.
_RATE_WORDS: Final = (
    (r"^up to\s+", ""),
    (r"([kmgt])(?:ilo|ega|iga|era)bits?", r"\1bit"),
    (r"([kmgt])(?:ilo|ega|iga|era)bytes?", r"\1B"),
    (r"\s*(?:/|per )\s*second$", "/s"),
    (r"gbe$|g(?:bit|b)?\s*ethernet$", "Gbit"),
)
#: "500/50 Mbit/s", "1 Gbit/s / 50 Mbit/s" and "500 Mbit/s down, 50 Mbit/s up".
_TWO_RATES: Final = re.compile(
    rf"{_NUMBER}\s*([a-z/]*?)\s*(?:/|down\s*[,/]?)\s*{_NUMBER}\s*([a-z/]+?)(?:\s+up)?", re.IGNORECASE
)
_LONGEST_TEXT: Final = 100


def _seconds(text: str) -> float:
    text = text.strip().casefold()
    parts = re.findall(_TIME_PART, text)
    if not re.fullmatch(f"(?:{_TIME_PART})+", text) or any(unit not in _SECONDS for _, unit in parts):
        raise ValueError(text)
    return sum(float(number) * _SECONDS[unit] for number, unit in parts)


def _per_second(text: str) -> float:
    match = re.fullmatch(_FREQUENCY, text.strip().casefold())
    if match is None:
        raise ValueError(text)
    period_s = _SECONDS.get(match[2]) or _seconds(match[2])
    if not period_s or not float(match[1]):
        raise ValueError(text)
    return float(match[1]) / period_s


def _short_rate(text: str) -> str:
    text = text.strip()
    for words, short in _RATE_WORDS:
        text = re.sub(words, short, text, flags=re.IGNORECASE)
    return text


def _rate(text: str) -> float:
    text = _short_rate(text)
    # To network people "10G" and "1 Gb" are bits a second, and to others they are bytes.
    if not re.search(r"(/\s*s(ec)?|ps|bits?)\s*$", text, re.IGNORECASE):
        raise ValueError(text)
    return parse_rate(text)


def down_and_up(value: Any) -> tuple[Any, Any]:
    """Split a line's two rates, as in "500/50 Mbit/s". Any other value stands for both."""
    if isinstance(value, str) and len(value) <= _LONGEST_TEXT and (both := _TWO_RATES.fullmatch(_short_rate(value))):
        return f"{both[1]} {both[2] or both[4]}", f"{both[3]} {both[4]}"
    return value, value


def rate_guess(text: str) -> str:
    """A sentence on how a valid rate, or a line's two, are read; empty if there is only one way."""
    down, up = down_and_up(text)
    is_ambiguous = any(is_ambiguous_rate(_short_rate(rate)) for rate in (down, up))
    if not (is_ambiguous or (down != up and "down" not in text.casefold()) or "up to" in text.casefold()):
        return ""
    down_text, up_text = format_bit_rate(_rate(down)), format_bit_rate(_rate(up))
    meaning = down_text if down == up else f"{down_text} down and {up_text} up"
    return f"{text!r} is {meaning}" + (", because it counts bytes: write bit for bits" if is_ambiguous else "")


def _parsed(parse: Callable[[str], float], value: Any, expected: str) -> float:
    if isinstance(value, str) and len(value) <= _LONGEST_TEXT:
        try:
            return parse(value)
        except ValueError:
            expected += ", with a point before decimals and no comma" if "," in value else ""
    raise mistake(f"must be {expected}, not {shown(value)}")


def read_size(value: Any) -> int:
    """Validate a size with its unit, and return bytes."""
    return int(_parsed(parse_bytes, value, 'a size above 0 with its unit, such as "500 GB" or "24 GiB"'))


def read_rate(value: Any) -> float:
    """Validate a rate with its unit, and return bytes/s."""
    return _parsed(_rate, value, 'a rate above 0 with its unit, such as "500 Mbit/s" or "2 GB/s"')


def read_bandwidth(value: Any) -> float:
    """Validate the rate of a network, and return bytes/s."""
    return _at_most(read_rate(value), MAX_LINK_BANDWIDTH, f"{MAX_LINK_BANDWIDTH / 1e12:g} TB/s", value)


def _time(value: Any, examples: str) -> float:
    is_zero = value in (0, "0") and value is not False
    return 0.0 if is_zero else _parsed(_seconds, value, f"a time with its unit, such as {examples}")


def _delay(value: Any) -> float:
    return _at_most(_time(value, '"24 ms"'), MAX_RTT_S, f"{MAX_RTT_S:g} s", value)


def _moment(value: Any) -> float:
    seconds = _time(value, '"30 s", "5 min" or "2 h"')
    return _at_most(seconds, MAX_DURATION_S, f"{MAX_DURATION_S / 86400:g} days", value)


def _period(value: Any) -> float:
    if not (seconds := _moment(value)):
        raise mistake(f"must be longer than {shown(value)}")
    return seconds


def _frequency(value: Any) -> float:
    return _parsed(_per_second, value, 'a rate above 0, such as "2/min" or "0.5/s"')


def _loss(value: Any) -> float:
    match = re.fullmatch(rf"\s*{_NUMBER}\s*%\s*", value) if isinstance(value, str) else None
    share = float(match[1]) / 100 if match else value
    if type(share) not in (int, float) or not 0 <= share <= MAX_LOSS:
        raise mistake(f'must be a share from 0 to {MAX_LOSS}, such as 0.01 or "1 %", not {shown(value)}')
    return float(share)


def _at_most(amount: float, limit: float, limit_text: str, value: Any) -> float:
    if amount > limit:
        raise mistake(f"must be at most {limit_text}, not {shown(value)}")
    return amount


#: Bytes.
Size = Annotated[int, BeforeValidator(read_size, json_schema_input_type=str)]
#: Bytes/s, of memory and of a network.
Rate = Annotated[float, BeforeValidator(read_rate, json_schema_input_type=str)]
NetworkRate = Annotated[float, BeforeValidator(read_bandwidth, json_schema_input_type=str)]
#: Seconds: of a network, on a timeline, and above 0.
Delay = Annotated[float, BeforeValidator(_delay, json_schema_input_type=str)]
Time = Annotated[float, BeforeValidator(_moment, json_schema_input_type=str)]
Period = Annotated[float, BeforeValidator(_period, json_schema_input_type=str)]
#: Numbers without a unit.
Price = Annotated[float, Field(ge=0, le=MAX_PRICE), QUOTED]
Amount = Annotated[float, Field(ge=0), QUOTED]
Slowdown = Annotated[float, Field(gt=1, le=MAX_SLOWDOWN), QUOTED]
#: Events a second.
Frequency = Annotated[float, BeforeValidator(_frequency, json_schema_input_type=str)]
#: The share of packets that are lost.
Loss = Annotated[float, BeforeValidator(_loss, json_schema_input_type=float | str)]
