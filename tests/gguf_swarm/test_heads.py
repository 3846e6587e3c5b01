"""Three stages with a draft head. `tests/faults/gguf/test_head_swarm.py` runs more cases on more heads."""

import asyncio

import numpy as np
import pytest
import pytest_asyncio

from dsd_client.cli.commands import remember
from dsd_core.speculation.events import Prune
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.session import Session
from dsd_engine.llama_cpp.worker.heads.drafter import SHORTLIST
from dsd_node.stage.session import ServedSession
from tests.conftest import InProcessSwarm, eventually
from tests.engine.grammar.masks import allowed_ids
from tests.engine.llama_cpp.heads.tiny_heads import SPANS, TEXT, headed_model
from tests.scale import count
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.scaled("gguf")

FIXED = {"speculation": "blocking", "lookahead": 4, "head_drafts": "only"}
"""Drafts in every round, whatever they cost and whether or not they are right."""
MODES = [FIXED, {}, {"head_drafts": "only"}, {"speculation": "blocking"}, {"candidates": 1}, {"lookahead": 2}][: count(2, 6)]
SCHEMA = {
    "type": "object",
    "properties": {"fruit": {"type": "string", "maxLength": 12}, "is_ripe": {"type": "boolean"}},
    "required": ["fruit", "is_ripe"],
    "additionalProperties": False,
}
REQUESTS = {
    "greedy": {},
    "sampled": {"sampling": SamplingParams(temperature=0.9, top_p=0.95, repetition_penalty=1.3, seed=3)},
    "schema": {"schema": SCHEMA},
}


@pytest.fixture(scope="module")
def headed(tmp_path_factory):
    with headed_model("mtp-qwen35", tmp_path_factory.mktemp("headed")) as model:
        yield model


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def stages(headed):
    swarm = InProcessSwarm()
    for layers in SPANS:
        await swarm.start(headed, layers, keep_seconds=600.0, head=layers == SPANS[-1])
    yield swarm
    await swarm.stop()


@pytest_asyncio.fixture(loop_scope="session")
async def client(stages, headed):
    async with swarm_client(stages.addresses, str(headed), audit=None) as opened:
        yield opened


@pytest.fixture
def drafted(monkeypatch):
    """Each text after which a head has drafted, with the steps."""
    seen, forward = [], ServedSession._forward

    async def recording(self, computed, *others):
        alive = (verdict for verdict in computed.verdicts if verdict.node in self._tree)
        texts = {verdict.node: [*self._tree.path(verdict.node).tolist(), verdict.choice] for verdict in alive}
        await forward(self, computed, *others)
        if computed.drafts and texts and (drafts := computed.drafts.result()).steps and drafts.node in texts:
            seen.append((texts[drafts.node], drafts.steps))

    monkeypatch.setattr(ServedSession, "_forward", recording)
    return seen


def assert_as_unsplit(headed, drafted):
    """Require the greedy drafts that the same head makes after one prefill of each text on the unsplit model."""
    assert drafted
    errors = []
    for text, steps in drafted:
        for step, logits in zip(steps, headed.head_logits(text, [step[0][0] for step in steps[:-1]]), strict=True):
            log_probs = logits - np.logaddexp.reduce(np.sort(logits)[-SHORTLIST:])
            errors.append(max(abs(np.log(confidence) - log_probs[token]) for token, confidence in step))
    has_router = headed.source.cutter.model.number("expert_count", 0) > 0  # rounding may pick another expert now and then
    assert np.quantile(errors, 0.9 if has_router else 1.0) < 0.05


@pytest.mark.sampled("gguf")
@pytest.mark.parametrize("kind", REQUESTS)
async def test_the_output_is_unchanged_in_every_mode(client, drafted, kind):
    plain = await client.generate(TEXT[:30], max_new_tokens=48, speculation="off", **REQUESTS[kind])
    assert not drafted
    assert not plain.stats.drafts
    for mode in MODES:
        drafted.clear()
        # A caller of its own, since one that has found a random head useless pauses it for longer than this completion.
        result = await client.generate(TEXT[:30], max_new_tokens=48, caller=str(mode), **mode, **REQUESTS[kind])
        assert (result.token_ids, result.finish_reason) == (plain.token_ids, plain.finish_reason), mode
        assert drafted, mode


async def test_stats_report_the_heads_drafts(client, headed):
    stats = (await client.generate(TEXT[40:70], max_new_tokens=32, **FIXED)).stats
    assert (list(stats.drafts), stats.policy["head_depth"]) == (["head"], 4)
    assert stats.drafts["head"]["judged"] >= 15
    if headed.head.file.kind == "mtp":
        assert stats.drafts["head"]["right"] > 0.15  # chance is 0.01
        assert stats.frames < stats.new_tokens - 1
    assert await client.has_draft_head()


async def test_drafts_obey_the_schema(client, drafted):
    await client.generate(TEXT[:30], max_new_tokens=48, schema=SCHEMA, **FIXED)
    matcher = await client._shared.grammars.matcher(await client.compile_constraint(schema=SCHEMA))
    assert drafted
    for text, steps in drafted:
        path = text[30:]
        for step in steps:
            assert {token for token, _ in step} <= set(allowed_ids(matcher, np.array(path)).tolist())
            path.append(step[0][0])


@pytest.mark.faults("gguf")
async def test_concurrent_sessions_draft_as_on_the_unsplit_model(client, headed, drafted):
    prompts = TEXT[100:105], TEXT[110:140], TEXT[150:320]  # the last is prefilled in chunks
    await asyncio.gather(*(client.generate(prompt, max_new_tokens=12, **FIXED) for prompt in prompts))
    assert_as_unsplit(headed, drafted)


@pytest.mark.faults("gguf")
@pytest.mark.usefixtures("passes_of_whole_blocks")
async def test_the_prefix_cache_keeps_the_heads_state(client, headed, drafted):
    prompt = TEXT[400:700]
    first = await client.generate(prompt, max_new_tokens=6, **FIXED)
    drafted.clear()
    next_turn = [*prompt, *first.token_ids, 70]
    for text in (prompt, next_turn, TEXT[700:710], next_turn):  # copied, resumed, and copied after another session
        result = await client.generate(text, max_new_tokens=3, **FIXED)
        assert result.stats.cached_tokens >= 256 or len(text) == 10
    assert_as_unsplit(headed, drafted)


@pytest.mark.usefixtures("random_text_is_prose")
async def test_the_head_is_rewound_after_relaxed_tokens_and_a_replaced_completion(client, headed, drafted):
    lossy = {"acceptance": "fixed", "tolerance": 8.0, "latency_factor": 1.0}
    async with client.conversation(positions=100, **FIXED, **lossy) as answers:
        for _ in range(2):  # the second completion replaces the first
            async for _ in answers.ask(TEXT[720:750], max_new_tokens=16):
                pass
            assert answers.result.stats.relaxed > 0 or headed.head.file.kind != "mtp"
    assert_as_unsplit(headed, drafted)


@pytest.mark.parametrize(("options", "are_skipped"), [({}, True), ({"acceptance": "fixed", "latency_factor": 0.5}, False)])
async def test_refuted_drafts_get_verdicts_only_if_they_may_still_be_committed(client, monkeypatch, options, are_skipped):
    refuted, prunes, step = [], [], Session.step

    def recording(session, event, now):
        refuted.extend(getattr(event, "refuted", ()))
        actions = step(session, event, now)
        prunes.extend(action for action in actions if isinstance(action, Prune))
        return actions

    monkeypatch.setattr(Session, "step", recording)
    await client.generate(TEXT[:10], max_new_tokens=16, **FIXED, **REQUESTS["sampled"], **options)
    assert bool(refuted) == are_skipped
    assert not (are_skipped and prunes)


async def test_remember_fills_the_draft_cache_on_a_pipeline_with_a_head(stages, headed):
    memory = remember.DraftCache()
    source = remember.DraftCacheSource(remember.DraftCaches(lambda: memory))
    async with swarm_client(stages.addresses, str(headed), source, audit=None) as client:
        await remember._complete(client, TEXT[:10], 8, SamplingParams(), until=float("inf"))
    assert len(memory.successors) > 0


@pytest.mark.faults("gguf")
async def test_taps_cross_the_network_only_for_sessions_that_use_them(client, stages, headed, monkeypatch):
    def counted():
        registries = [node.metrics._registry for node in stages.nodes[:2]]
        sent = [each.get_sample_value("dsd_node_bytes_total", {"direction": "sent"}) for each in registries]
        return np.array([sent, [each.get_sample_value("dsd_node_computed_nodes_total") for each in registries]])

    async def bytes_per_value(**options):
        before = counted()
        await client.generate(TEXT[760:790], max_new_tokens=8, caller=str(options), **options)
        await eventually(lambda: not stages.sessions)
        sent, rows = counted() - before
        return (sent / rows / headed.source.shape.hidden_size).tolist()

    tapped = [4 + 2 * sum(layer < span.stop for layer in headed.whole.draft_head.info.taps) for span in SPANS[:2]]
    assert tapped == {"mtp": [4, 4], "eagle3": [6, 8], "dflash": [6, 10], "dspark": [4, 6]}[headed.head.file.kind]
    assert await bytes_per_value(**FIXED) == pytest.approx(tapped, abs=0.2)
    assert await bytes_per_value(speculation="off") == pytest.approx([4, 4], abs=0.2)
    assert await bytes_per_value(speculation="blocking", head_drafts="off") == pytest.approx([4, 4], abs=0.2)
    monkeypatch.setattr("dsd_core.speculation.schedules.head_depth.HeadDepth.asked", 0)  # paused
    assert await bytes_per_value(speculation="blocking") == pytest.approx([4, 4], abs=0.2)
