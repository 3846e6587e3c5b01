"""An owner's request wakes a node that has paused on battery, and only if the model is down without it."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from dsd_client.gateway.models.own_node import wake_own_node


class Laptop:
    def __init__(self, pause):
        self.status = {"state": "waiting", "pause": pause}

    def machine(self):
        return self.status

    def set_paused(self, is_paused):
        self.status = {"state": "paused" if is_paused else "serving", "pause": ""}


@pytest.mark.parametrize(
    ("pause", "is_replaced", "state"),
    [("battery", False, "serving"), ("battery", True, "waiting"), ("traffic", False, "waiting"), ("paused", False, "waiting")],
)
async def test_a_request_wakes_only_a_node_on_battery_that_it_needs(pause, is_replaced, state):
    laptop = Laptop(pause)

    async def listing(follow):
        return Mock(is_ready=lambda _: is_replaced or laptop.status["state"] == "serving", outage=lambda _: None)

    await wake_own_node(Mock(default=Mock(in_use=nullcontext, client=Mock(listing=listing))), laptop)
    assert laptop.status["state"] == state
