"""The client's bookkeeping overlaps the next pass: after a verdict, the next frame or draft request leaves first."""

from itertools import pairwise

import pytest

from dsd_client.swarm.session import lane_link
from dsd_client.swarm.session.output_stream import AnswerStream
from dsd_core.speculation.drafting.successors import Successors
from dsd_engine.drafters.local import LocalDrafter


@pytest.mark.parametrize("options", [{"speculation": "off"}, {"speculation": "blocking", "lookahead": 2}], ids=["off", "on"])
async def test_nothing_lies_between_a_verdict_and_the_next_request(clients, prompt, monkeypatch, options):
    order = []

    def note(owner, name, step):
        function = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *given, **named: order.append(step) or function(*given, **named))

    note(lane_link, "verdicts_from_wire", "verdict")
    note(lane_link, "frame_to_wire", "request")
    note(LocalDrafter, "propose", "request")
    note(AnswerStream, "_chunk", "detokenize")
    note(Successors, "learn", "draft cache")
    await (await clients(2, None)).generate(prompt, max_new_tokens=20, **options)
    _, *rounds, last = [following for step, following in pairwise(order) if step == "verdict"]
    assert set(rounds) == {"request"}
    assert last != "request"
