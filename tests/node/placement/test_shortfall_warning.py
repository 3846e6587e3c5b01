"""A starting node says before a large download that its swarm cannot hold the model yet."""

from dataclasses import replace

import pytest

from dsd_core.membership.record import PlacementInfo
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_node.placement.shortfall_message import warn_of_shortfall_before_download
from tests.node.placement.home_models import gpt_oss_120b
from tests.node.placement.test_homes import GAMING_PC, plan_of
from tests.node.placement.test_last_stage import FIRST, LAST, holder


@pytest.mark.parametrize(
    ("spans", "is_stored", "warns"), [([FIRST], False, True), ([FIRST], True, False), ([FIRST, LAST], False, False)]
)
def test_the_lacking_memory_is_named_before_a_download(tmp_path, monkeypatch, caplog, spans, is_stored, warns):
    plan = plan_of(gpt_oss_120b(tmp_path), GAMING_PC)
    monkeypatch.setattr(GgufRuntime, "is_stored", lambda *_: is_stored)
    records = [replace(holder(plan, span), placement=PlacementInfo(**plan.sizes())) for span in spans]
    warn_of_shortfall_before_download(plan, FIRST, records)
    assert ["needs a further machine with 29.8 GiB" in line for line in caplog.messages] == ([True] if warns else [])
