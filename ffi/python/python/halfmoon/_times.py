"""Times and durations as texts. A zone follows its time in brackets, as RFC 9557 has it."""

import re
from datetime import datetime, time, timedelta
from typing import TypeVar
from zoneinfo import ZoneInfo

Time = TypeVar("Time", datetime, time)

DURATION = re.compile(
    r"([-+]?)P(?=.)(?:(\d+)W)?(?:(\d+)D)?(?:T(?=.)(?:(\d+)H)?(?:(\d+)M)?(?:(\d+)(?:[.,](\d+))?S)?)?"
)


def zone_suffix(value: datetime | time) -> str:
    """Nothing, if the offset says all."""
    zone = value.tzinfo
    if zone is None or zone.utcoffset(None) is not None:
        return ""
    # The second name is that of pytz.
    if name := getattr(zone, "key", None) or getattr(zone, "zone", None):
        return f"[{name}]"
    raise ValueError("the time zone has no name; use zoneinfo.ZoneInfo, or astimezone(UTC)")


def write_time(value: datetime | time) -> str:
    return value.isoformat() + zone_suffix(value)


def read_time(kind: type[Time], text: str) -> Time:
    if not text.endswith("]"):
        return kind.fromisoformat(text)

    text, _, name = text[:-1].partition("[")
    try:
        zone = ZoneInfo(name)
    except (KeyError, OSError):
        raise ValueError(f"this machine does not know the time zone {name}; install tzdata") from None

    # The offset tells the two passes of a repeated hour apart.
    fixed = kind.fromisoformat(text)
    for fold in (0, 1):
        local = fixed.replace(tzinfo=zone, fold=fold)
        if fixed.utcoffset() in (None, local.utcoffset()):
            return local
    # The rules of the zone have changed since. The moment stays.
    return fixed.astimezone(zone) if isinstance(fixed, datetime) else fixed


def write_duration(value: timedelta) -> str:
    """As in ISO 8601, such as `P1DT2H`."""
    length = abs(value)
    minutes, seconds = divmod(length.seconds, 60)
    hours, minutes = divmod(minutes, 60)
    exact = f"{seconds}.{length.microseconds:06}".rstrip("0").rstrip(".")

    days = f"{length.days}D" if length.days else ""
    rest = "".join(
        f"{n}{unit}" for n, unit in [(str(hours), "H"), (str(minutes), "M"), (exact, "S")] if n != "0"
    )
    sign = "-" if value.days < 0 else ""
    return f"{sign}P{days}T{rest}" if rest else f"{sign}P{days or 'T0S'}"


def read_duration(text: str) -> timedelta:
    match = DURATION.fullmatch(text)
    if match is None:
        raise ValueError("a duration has weeks, days, hours, minutes and seconds, as in P1DT2H30M")
    sign, *counts, fraction = match.groups("0")
    weeks, days, hours, minutes, seconds = map(int, counts)
    length = timedelta(days, seconds, int(fraction[:6].ljust(6, "0")), 0, minutes, hours, weeks)
    return -length if sign == "-" else length
