"""Parsing of the times that ``undo --since`` accepts, compared with systemd where possible."""

import re
import shutil
import subprocess
import time
from datetime import datetime

import pytest

from pmxcfs.tools.timeline.time_parsing import format_time_with_zone, parse_time_ms

ZONES = ("UTC", "Europe/Paris", "America/Sao_Paulo", "Australia/Lord_Howe")


@pytest.fixture
def zone(monkeypatch):
    def choose(name):
        monkeypatch.setenv("TZ", name)
        time.tzset()

    yield choose
    monkeypatch.undo()
    time.tzset()


def at(text):
    return datetime.fromisoformat(text).timestamp()


@pytest.mark.tier("ci")
@pytest.mark.parametrize("name", ZONES)
def test_times_are_parsed_like_systemd(zone, name):
    assert shutil.which("systemd-analyze"), "make setup installs it"
    zone(name)
    for text in (
        *("2024-07-01 14:30", "2024-01-01 14:30:05", "2024-07-01", "24-07-01 14:30:05.25", "today"),
        *(
            "Mon 2024-07-01 14:30",
            "monday 2024-07-01",
            "2024-07-01 14:30 UTC",
            "yesterday",
            "00:00",
        ),
        *("yesterday UTC", "@1700000000", "now", "-1h30min", "-90"),
        *("10 min ago", "1 week 2 days ago", "-1.5h", "-500ms", "2 months ago", "-1y"),
    ):
        before_s = time.time()
        said = subprocess.check_output(["systemd-analyze", "timestamp", "--", text], text=True)
        theirs_s = float(re.search(r"@([\d.]+)", said)[1])
        earliest_ms, latest_ms = parse_time_ms(text, before_s), parse_time_ms(text, time.time())
        assert earliest_ms - 1 <= theirs_s * 1000 <= latest_ms + 1, text


@pytest.mark.parametrize(
    ("now", "text", "meant"),
    [
        ("2026-07-01T15:00+02", "14:30", "2026-07-01T14:30+02"),
        ("2026-07-01T00:05+02", "23:55", "2026-06-30T23:55+02"),
        ("2026-07-01T15:00+02", "10min", "2026-07-01T14:50+02"),
        ("2026-07-01T15:00+02", "1H 30m", "2026-07-01T13:30+02"),
        ("2026-07-01T15:00+02", "500ms", "2026-07-01T14:59:59.5+02"),
        ("2026-07-01T15:00+02", "yesterday 9:00", "2026-06-30T09:00+02"),
        ("2026-07-01T15:00+02", "2026-01-24T14:30:00", "2026-01-24T14:30+01"),
        ("2026-07-01T15:00+02", "2026-01-24T14:30:00Z", "2026-01-24T14:30+00"),
        ("2026-07-01T15:00+02", "2026-01-24T14:30-03:30", "2026-01-24T14:30-03:30"),
        ("2026-07-01T15:00+02", "14:30 Asia/Tokyo", "2026-07-01T14:30+09"),
        ("2026-10-25T12:00+01", "01:30", "2026-10-25T01:30+02"),
        ("2026-10-25T12:00+01", "02:30 CEST", "2026-10-25T02:30+02"),
        ("2026-10-25T12:00+01", "02:30 CET", "2026-10-25T02:30+01"),
        ("2026-10-25T02:45+02", "02:30", "2026-10-25T02:30+02"),
    ],
)
def test_time_is_interpreted_in_the_local_time_zone(zone, now, text, meant):
    zone("Europe/Paris")
    assert parse_time_ms(text, at(now)) == at(meant) * 1000


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("02:30", "set back: specify '2026-10-25 02:30:00 CEST' or '2026-10-25 02:30:00 CET'"),
        ("2026-03-29 02:30", "does not exist"),
        ("Mon 2026-10-25", "is a Sunday"),
        ("11:00 Mars/Olympus", "not a time zone"),
        *((text, "in the future") for text in ("12:01", "tomorrow", "+1h", "5 min left")),
        *((text, "is not a time") for text in ("", "1430", "soon", "10 apples", "9" * 5000 + "s")),
        ("25:00", "cannot use '25:00': hour must be"),
        ("2026-02-30", "cannot use '2026-02-30': day "),
    ],
)
def test_ambiguous_or_invalid_time_is_refused_with_the_reason(zone, text, reason):
    zone("Europe/Paris")
    with pytest.raises(ValueError, match=reason):
        parse_time_ms(text, at("2026-10-25T12:00+01"))


@pytest.mark.parametrize("name", ZONES)
def test_printed_time_round_trips(zone, name):
    zone(name)
    for hour in range(0, 366 * 24, 7):
        time_ms = 1_767_225_600_123 + hour * 3_600_000
        assert parse_time_ms(format_time_with_zone(time_ms), 2e9) == time_ms


@pytest.mark.parametrize(
    ("text", "meaning"),
    [
        ("Dec 24 14:30:00", "2022-12-24 14:30"),
        ("Nov  3 12:05 am", "2023-11-03 00:05"),
        ("9:30 am", "09:30"),
        ("yesterday 9PM", "yesterday 21:00"),
    ],
)
def test_dates_of_logs_and_the_twelve_hour_clock(text, meaning):
    assert parse_time_ms(text, 1_700_000_000) == parse_time_ms(meaning, 1_700_000_000)
