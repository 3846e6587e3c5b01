"""Tiny stages whose workers are linked, and ways to disturb the frames that a client sends ahead."""

from contextlib import asynccontextmanager, contextmanager
from itertools import count, permutations

import pytest

from dsd_client.swarm.session.lane_link import LaneLink
from dsd_core.address import Address
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_node.uplink import links
from tests.conftest import InProcessSwarm, eventually
from tests.engine.llama_cpp.heads.tiny_heads import LAYERS, TEXT, headed_model
from tests.gguf_swarm.test_heads import SCHEMA
from tests.swarm_client import swarm_client

PLAIN = {"speculation": "off"}
HEAD = {"speculation": "blocking", "lookahead": 3, "head_drafts": "only"}
MODES = pytest.mark.parametrize("mode", [PLAIN, HEAD], ids=["plain", "head"])
SAMPLED = {"sampling": SamplingParams(temperature=0.9, top_k=20, top_p=0.95, seed=3)}
PENALISED = {"sampling": SamplingParams(temperature=0.9, repetition_penalty=1.3, presence_penalty=0.5, seed=4)}
CALL = {"schema": SCHEMA, "max_new_tokens": 80}
PROMPT, TOKENS = TEXT[:70], 40


class Rig:
    def __init__(self, swarm, client):
        self.swarm, self.client = swarm, client
        self._callers = map(str, count())

    async def generate(self, prompt=PROMPT, **options):
        """Answer without any cached prefix, unless a `caller` is named."""
        return await self.client.generate(prompt, **{"max_new_tokens": TOKENS, "caller": next(self._callers), **options})

    async def ordinary(self, prompt=PROMPT, **options):
        """Return the result without late inputs."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(LaneLink, "_may_send_ahead", lambda *_: False)
            result = await self.generate(prompt, **options)
        assert not result.stats.late_frames
        return result

    async def link(self):
        ends = list(permutations(self.swarm.nodes, 2))
        for node, other in ends:
            node.service.worker_links.want((Address.parse(other.address),), other.peer)
        await eventually(lambda: all(node.service.worker_links.link_to(other.peer) for node, other in ends))

    async def status(self):
        """Return what `dsd status --details` says of late inputs."""
        return " ".join((await self.client.survey()).late_inputs)

    async def passes(self):
        """Return the forward passes of each stage so far."""
        return [(await node.engine.run(node.engine.span.graph_counts)).passes for node in self.swarm.nodes]

    async def until_waiting(self, stage):
        await eventually(lambda: self.swarm.nodes[stage].engine._ahead is not None)


@asynccontextmanager
async def linked(case, spans, folder):
    async def time_lan(_):
        return 0.0, False

    swarm = InProcessSwarm()
    with headed_model(case, folder, deterministic=False) as model, pytest.MonkeyPatch.context() as patch:
        patch.setattr(links, "_time_link", time_lan)  # On a busy machine loopback seems long, and would be striped.
        try:
            for layers in spans:
                await swarm.start(model, layers, keep_seconds=600.0, links=True, head=layers.stop == LAYERS)
            async with swarm_client(swarm.addresses, str(model), audit=None) as client:
                await (rig := Rig(swarm, client)).link()
                yield rig
        finally:
            await swarm.stop()


@contextmanager
def changed_frames(change):
    """Let `change` replace each frame that the client sends, or hold it back by returning None. Yield those held back."""
    send, held = LaneLink.send, []

    def sending(link, frame):
        if (changed := change(frame)) is None:
            held.append(lambda: send(link, frame))
        else:
            send(link, changed)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LaneLink, "send", sending)
        yield held


def holding_frame(number):
    """Return a change that holds back one frame with rows, as if the client were suspended after its announcement."""
    frames = count()
    return lambda frame: None if frame.nodes and frame.keep > len(PROMPT) and next(frames) == number else frame
