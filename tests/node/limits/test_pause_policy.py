"""When a node yields to its owner, and what it says about that."""

import math
import random
from datetime import datetime

import pytest

from dsd_core.errors import UsageError
from dsd_core.sizes import GIB
from dsd_core.waiting import Reason
from dsd_node.limits.hours import Hours
from dsd_node.limits.pause_policy import OWNER_LINGER_SECONDS, UNPLUGGED_GRACE_SECONDS, Conditions, Pause, pause_for
from dsd_node.limits.traffic import FILE, MonthlyTraffic, read_traffic, write_traffic
from dsd_node.pause_request import MAX_DAYS, end_untimed_pause, parse_duration, request_pause, requested_pause

pytestmark = pytest.mark.quick
NOW = datetime(2026, 12, 24, 12, 30, 15)
USED_UP = {"traffic": MonthlyTraffic(2026, 12, 50 * GIB), "traffic_limit_bytes": 50 * GIB}
TIMED = Pause(Reason.PAUSED, datetime(2026, 12, 25, 0, 15))


@pytest.mark.parametrize(
    ("conditions", "text"),
    [
        (Conditions(TIMED, **USED_UP), "until 00:15 on 25 December, or `dsd resume`; its memory is free"),
        (Conditions(hours=Hours.parse("22-7"), **USED_UP), "its --traffic-limit of 50.0 GiB is used up; it serves from 1 Jan"),
        (Conditions(hours=Hours.parse("9-12,22-7")), "outside this machine's --hours; it serves from 22:00"),
        (Conditions(hours=Hours.parse("22-7"), owner_idle_seconds=0), "outside this machine's --hours"),
        (Conditions(unplugged_seconds=UNPLUGGED_GRACE_SECONDS), "on battery; it serves again once it is plugged in"),
    ],
)
def test_a_pause_says_why_and_until_when(conditions, text):
    assert pause_for(conditions, NOW).describe().startswith(text)


@pytest.mark.parametrize(
    "conditions",
    [
        Conditions(),
        Conditions(hours=Hours.parse("12:30-12:31")),
        Conditions(traffic=MonthlyTraffic(2026, 12, GIB - 1), traffic_limit_bytes=GIB),
        Conditions(unplugged_seconds=UNPLUGGED_GRACE_SECONDS - 1),
        Conditions(unplugged_seconds=math.inf, owner_idle_seconds=OWNER_LINGER_SECONDS - 1),
    ],
)
def test_a_node_within_its_limits_serves(conditions):
    assert pause_for(conditions, NOW) is None


def test_only_a_later_month_resets_the_traffic():
    traffic = MonthlyTraffic(2026, 12, 100)
    assert traffic.plus(5, NOW) == traffic.plus(5, datetime(1970, 1, 2)) == MonthlyTraffic(2026, 12, 105)
    assert traffic.plus(5, traffic.resets_at) == MonthlyTraffic(2027, 1, 5)


def test_a_damaged_count_is_refused_instead_of_lifting_the_limit(tmp_path):
    write_traffic(tmp_path / "node", MonthlyTraffic(2026, 13))
    with pytest.raises(UsageError, match=f"{FILE} is damaged.*delete it"):
        read_traffic(tmp_path / "node")


@pytest.mark.parametrize(("text", "minutes"), [("2h", 120), ("1.5H", 90), ("1h30m", 90), ("45 min", 45), ("1d", 1440)])
def test_a_duration_has_a_unit(text, minutes):
    assert parse_duration(text) == 60 * minutes


@pytest.mark.parametrize("text", ["", "2", "0m", "-2h", "2h30", "2 months", "366d", "nan", "1e9h", "tomorrow"])
def test_a_bad_duration_is_refused_with_an_example(text):
    with pytest.raises(UsageError, match="such as 45m"):
        parse_duration(text)


def test_any_text_gives_a_bounded_duration_or_a_usage_error():
    draw = random.Random(0)
    for _ in range(2000):
        try:
            seconds = parse_duration("".join(draw.choices("0129.dhms -", k=draw.randrange(7))))
        except UsageError:
            continue
        assert 0 < seconds <= MAX_DAYS * 86_400


@pytest.mark.parametrize("seconds", [None, 7200])
def test_a_start_by_hand_ends_only_a_pause_without_an_end(tmp_path, seconds):
    request_pause(tmp_path / "node", seconds)
    end_untimed_pause(tmp_path / "node")
    assert (requested_pause(tmp_path / "node") is not None) == bool(seconds)
