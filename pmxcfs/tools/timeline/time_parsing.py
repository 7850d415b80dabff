"""Parses times in the syntax of ``journalctl --since``, and durations; see systemd.time(7)."""

import re
import time
from datetime import UTC, date, datetime, timedelta, tzinfo
from zoneinfo import ZoneInfo

_UNITS_S = {
    name: seconds
    for names, seconds in {
        "us usec µs": 1e-6,
        "ms msec": 1e-3,
        "s sec secs second seconds": 1,
        "m min mins minute minutes": 60,
        "h hr hrs hour hours": 3600,
        "d day days": 86_400,
        "w week weeks": 604_800,
        "M month months": 2_629_800,
        "y year years": 31_557_600,
    }.items()
    for name in names.split()
}
_PART = re.compile(r"(\d+(?:\.\d+)?) ?([^\W\d]*) ?")
_DURATION = re.compile(r"([-+]?) ?(\d[\w. ]*?)( ago| left)?")
_DAYS = {"yesterday": -1, "today": 0, "tomorrow": 1}
_TIMESTAMP = re.compile(
    r"(?:(?P<weekday>mon|tue|wed|thu|fri|sat|sun)[a-z]* )?"
    r"(?:(?P<day>yesterday|today|tomorrow)|(?P<date>(?:\d\d){1,2}-\d\d?-\d\d?))?[ T]?"
    r"(?P<time>\d\d?:\d\d(?::\d\d(?:\.\d+)?)?)? ?(?P<zone>[-+]\d\d(?::?\d\d)?|[a-z][\w/+-]*)?",
    re.IGNORECASE,
)
_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_LOG_DATE = re.compile(
    rf"\b({'|'.join(_MONTHS)})[a-z]* (\d\d?)(?:,? (\d{{4}}))?(?= |$)", re.IGNORECASE
)
_AM_PM = re.compile(r"(?<!\S)(0?[1-9]|1[0-2])((?::\d\d){0,2}) ?([ap])m\b", re.IGNORECASE)
_HALF_DAY_S = 43_200


def parse_time_ms(text: str, now_s: float) -> int:
    """Parse a time in the past into UNIX milliseconds.

    Raises:
        ValueError: the text is not a time, is ambiguous, or lies in the future.
    """
    words = " ".join(text.split())
    try:
        found_s = _parse_seconds(_normalised(words, now_s), now_s) if len(words) < 100 else None
    except (ValueError, OverflowError, OSError) as error:
        raise ValueError(f"cannot use {words!r}: {error}") from None
    if found_s is None:
        raise ValueError(
            f"{text[:100]!r} is not a time: use a value such as 10min, '2 hours ago', 14:30, "
            "yesterday or '2026-12-24 14:30'"
        )
    if found_s > now_s:
        raise ValueError(
            f"{words} is in the future: the current time is "
            f"{format_time_with_zone(int(now_s) * 1000)}"
        )
    return round(max(0, found_s) * 1000)


def format_time_with_zone(time_ms: int) -> str:
    """Format a time with its time zone, so that ``parse_time_ms`` parses it back exactly."""
    local = time.localtime(time_ms // 1000)
    fraction = f".{time_ms % 1000:03}" if time_ms % 1000 else ""
    return time.strftime(f"%Y-%m-%d %H:%M:%S{fraction} %Z", local)


def _normalised(text: str, now_s: float) -> str:
    """Rewrite "9:30 pm", and a log's "Dec 24", which is last year's if its month is yet to come."""
    today = time.localtime(now_s)

    def iso_date(match: re.Match[str]) -> str:
        month = _MONTHS.index(match[1].lower()) + 1
        year = today.tm_year - 1 if month > today.tm_mon else today.tm_year
        return f"{match[3] or year}-{month}-{match[2]}"

    def time_of_day(match: re.Match[str]) -> str:
        hour = int(match[1]) % 12
        if match[3].lower() == "p":
            hour += 12
        return f"{hour}{match[2] or ':00'}"

    return _AM_PM.sub(time_of_day, _LOG_DATE.sub(iso_date, text))


def _parse_seconds(text: str, now_s: float) -> float | None:
    if text == "now":
        return now_s
    if re.fullmatch(r"@\d+(\.\d+)?", text):
        return float(text[1:])
    if (found := _TIMESTAMP.fullmatch(text)) and (found["day"] or found["date"] or found["time"]):
        return _timestamp_seconds(found, now_s)
    found = _DURATION.fullmatch(text)
    if found is None or _PART.sub("", found[2]):
        return None
    total_s = 0.0
    for number, unit in _PART.findall(found[2]):
        name = unit or ("s" if found[1] or found[3] else "")  # a bare 1430 is ambiguous
        if (unit_s := _UNITS_S.get(name, _UNITS_S.get(name.lower()))) is None:
            return None
        total_s += float(number) * unit_s
    return now_s + total_s if found[1] == "+" or found[3] == " left" else now_s - total_s


def _timestamp_seconds(found: re.Match[str], now_s: float) -> float:
    name = found["zone"]
    zone = _zone(name)
    day = datetime.fromtimestamp(now_s, zone).date()
    day += timedelta(_DAYS.get((found["day"] or "").lower(), 0))
    if found["date"]:
        year, month, number = map(int, found["date"].split("-"))
        day = date(year if year > 99 else year + (2000 if year < 69 else 1900), month, number)
    hour, minute, second, *_ = *map(float, (found["time"] or "0:0").split(":")), 0.0
    wall = datetime(day.year, day.month, day.day, int(hour), int(minute), int(second), tzinfo=zone)
    if not (found["day"] or found["date"]) and wall.timestamp() - now_s >= _HALF_DAY_S:
        wall -= timedelta(1)  # just after midnight, 23:55 means yesterday
    if found["weekday"] and found["weekday"].lower() != wall.ctime()[:3].lower():
        raise ValueError(f"{wall:%Y-%m-%d} is a {wall:%A}")
    times = {wall.replace(fold=fold).timestamp() for fold in (0, 1)}
    times = {each for each in times if datetime.fromtimestamp(each, zone).time() == wall.time()}
    if name and zone is None:
        times = {each for each in times if time.localtime(each).tm_zone == name.upper()}
    if not times:
        raise ValueError("that local time does not exist, because of daylight saving time")
    if len(past := [each for each in times if each <= now_s]) > 1:
        choices = " or ".join(
            repr(format_time_with_zone(int(each) * 1000)) for each in sorted(past)
        )
        raise ValueError(
            f"that local time occurred twice, because the clocks were set back: specify {choices}"
        )
    return min(times) + second % 1


def _zone(name: str | None) -> tzinfo | None:
    """Parse a time zone name or UTC offset; return None for the local time zone."""
    if name is None or name.upper() in ("Z", "UTC"):
        return None if name is None else UTC
    if name[0] in "+-":
        return datetime.strptime(name.ljust(5, "0"), "%z").tzinfo
    try:
        return None if name.upper() in time.tzname else ZoneInfo(name)
    except (KeyError, ValueError):
        raise ValueError(
            f"{name} is not a time zone; use a name such as UTC or Europe/Paris"
        ) from None
