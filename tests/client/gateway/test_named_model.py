"""After a switch, a request gets the model that it names or an error, and never another model."""

import asyncio
from dataclasses import replace

import pytest

from dsd_client.gateway.models import model_picker
from dsd_client.gateway.models.model_picker import ModelPicker
from dsd_client.gateway.models.model_router import ModelRouter
from dsd_client.gateway.models.switch_consent import owners_app
from dsd_client.swarm.config import ClientConfig
from dsd_client.swarm.peers.swarm_listing import SwarmListing
from dsd_client.swarm.peers.switch_calls import FOUNDER_IS_AWAY, Inventory
from dsd_core.errors import ModelNotFound
from dsd_core.membership.record import State
from dsd_core.planning.switch.stored import StoredModel, StoredSpan
from tests.client.gateway.test_second_model import BIG, ORDER, OTHER, Gateway, node

pytestmark = pytest.mark.quick

STORED = [StoredModel(StoredSpan(BIG, range(4), 4, 512, 512, 1, "", "", 0), 0, 512)]
SWITCHED = SwarmListing((node(OTHER),), replace(ORDER, current=OTHER))
LOADING = replace(SWITCHED, records=(replace(node(OTHER), state=State.JOINING),))


@pytest.mark.parametrize(
    ("inventory", "cause"),
    [
        (Inventory(refusal=FOUNDER_IS_AWAY), "name 'other' or 'app', or none for the default.* is off or paused.*start it"),
        (Inventory(STORED, refusal="requests may not switch"), "'big' is stored but not served, and requests may not switch"),
        (Inventory(), "there is no such model here; name 'other' or 'app'"),
    ],
    ids=["founder off", "auto-switch off", "deleted"],
)
async def test_the_name_of_a_replaced_model_is_refused_while_no_name_and_an_alias_follow(monkeypatch, inventory, cause):
    gateway = Gateway(monkeypatch)
    gateway.router = router = ModelRouter(["app"], ClientConfig(drafter="fetched:"), lambda _: None)
    picker = ModelPicker(router)
    picker.connect(object())
    owners_app.set("curl")
    monkeypatch.setattr(model_picker, "take_inventory", lambda swarm, listing: asyncio.sleep(0, inventory))
    await gateway.open(SwarmListing((node(BIG),), ORDER))
    assert (await picker.get("big")).name == "big"

    await router.update(LOADING)
    waiting = {name: asyncio.create_task(picker.get(name)) for name in (None, " ", "app", "other", "big")}
    await asyncio.sleep(0)
    await router.update(SWITCHED)
    for request in waiting.pop("big"), picker.get("big"):
        with pytest.raises(ModelNotFound, match=cause):
            await request
    assert [model.name for model in await asyncio.gather(*waiting.values())] == ["other"] * 4
