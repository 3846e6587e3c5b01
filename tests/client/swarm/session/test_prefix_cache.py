"""The prefix cache on stages: hits, isolation between callers, eviction and recovery from misses."""

import asyncio
from collections.abc import AsyncIterator
from copy import deepcopy
from typing import Any

import pytest
import pytest_asyncio

from dsd_client import Result
from dsd_client.gateway.openai.choices import usage
from dsd_client.gateway.protocol.events import Finished
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.session import prefix_index, prefix_lookup
from dsd_core.address import Address
from dsd_core.errors import OutOfCapacity
from dsd_core.network.identity import Identity
from dsd_core.network.transport import Plaintext
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.prefix_hashes import PrefixHashes
from dsd_node.stage import prefix_cache
from dsd_node.stage.kv_allocator import KvRequest
from dsd_node.stage.scheduler import Scheduler
from tests.conftest import LAYERS, InProcessSwarm, TinyModel, eventually, swarm_of
from tests.swarm_client import swarm_client

NEW = 12


@pytest_asyncio.fixture(loop_scope="session")
async def keeping(target: TinyModel) -> AsyncIterator[InProcessSwarm]:
    """Two stages that keep what they read."""
    async with swarm_of(target, 2, keep_seconds=600.0) as swarm:
        yield swarm


async def ask(client: SwarmClient, prompt: list[int], **options: object) -> Result:
    return await client.generate(prompt, max_new_tokens=NEW, **options)  # type: ignore[arg-type]


def kept(swarm: InProcessSwarm) -> list[int]:
    """Contexts at each node."""
    return [len(node.service._kv_allocator.kept) for node in swarm.nodes]


async def test_the_next_turn_prefills_only_new_tokens(keeping: InProcessSwarm, target: TinyModel, prompt: list[int]) -> None:
    for speculation in ("off", "blocking", "streaming"):
        async with swarm_client(keeping.addresses, str(target), "ngram") as client:
            first = await ask(client, prompt, speculation=speculation)
            assert first.stats.cached_tokens == 0
            longer = [*prompt, *first.token_ids, *prompt[:5]]
            second = await ask(client, longer, speculation=speculation)
            assert second.stats.cached_tokens == len(prompt) + NEW - 1, "the last token was never computed"
            target.greedy(longer, NEW).assert_same(second.token_ids)
            again = await ask(client, longer, speculation=speculation)
            assert again.stats.cached_tokens == len(longer) - 1
            assert again.token_ids == second.token_ids


@pytest.mark.faults("sessions")
async def test_prompts_that_diverge_share_their_common_prefix(
    keeping: InProcessSwarm, target: TinyModel, prompt: list[int]
) -> None:
    system = (prompt * 20)[:200]
    async with swarm_client(keeping.addresses, str(target), "none") as client:
        talks = [[*system, token, *(prompt * 5)[:80]] for token in prompt[:3]]
        await ask(client, talks[0])
        for talk in talks[1:]:
            answer = await ask(client, talk)
            assert answer.stats.cached_tokens >= 200
            target.greedy(talk, NEW).assert_same(answer.token_ids)
        await ask(client, talks[0])
        assert (await ask(client, talks[1])).stats.cached_tokens == len(talks[1]) - 1, "each goes on as if it were alone"


@pytest.mark.faults("sessions")
async def test_regenerated_and_edited_turns_prefill_only_what_changed(
    keeping: InProcessSwarm, target: TinyModel, prompt: list[int]
) -> None:
    async with swarm_client(keeping.addresses, str(target), "none") as client:

        async def unread(text: list[int]) -> int:
            """How many tokens of it were read for an answer, which is appended."""
            answer = await ask(client, text)
            target.greedy(text, NEW).assert_same(answer.token_ids)
            text += answer.token_ids
            return answer.stats.prompt_tokens - answer.stats.cached_tokens

        talk, questions = list(prompt), list[int]()
        for question in range(3):
            talk += [20 + question] * 9
            questions.append(len(talk))
            await unread(talk)
        assert [await unread(talk[: questions[2]]) for _ in range(2)] == [1, 1], "the same question"
        last = [*talk[: questions[2] - 4], 77, 78, 79, 80]
        assert await unread(last) == 4
        middle = [*talk[: questions[1] - 2], 77, 78]
        assert await unread(middle) == 2
        branches = [talk, last, middle]
        for _ in range(2):
            for branch in branches:
                branch += [60, 61]
                assert await unread(branch) == 3, "and the last token of the answer before, which was never computed"


async def test_forgetting_a_prefix_keeps_the_other_prefixes_of_the_pipeline() -> None:
    texts, chain = prefix_index.PrefixIndex(b"secret"), (Address("127.0.0.1", 1), Address("127.0.0.1", 2))
    for text in ([1, 2, 3], [1, 2, 3, 4, 5], [1, 2, 6, 7], [8, 9]):
        texts.remember(chain, [TokenId(token) for token in text])

    def known(*prompt: int) -> int:
        return texts.known([TokenId(token) for token in prompt]).get(chain, 0)

    assert [known(1, 2, 3, 4, 5, 0), known(1, 2, 3, 0), known(1, 2, 6, 7, 0), known(8, 9, 0)] == [5, 3, 4, 2]
    texts.forget(chain, [TokenId(token) for token in (1, 2, 3, 4)])
    assert [known(1, 2, 3, 4, 5, 0), known(1, 2, 6, 7, 0), known(8, 9, 0)] == [2, 4, 2]
    texts.forget(chain, [TokenId(1)])
    assert [known(1, 2, 6, 7, 0), known(8, 9, 0)] == [0, 2]


async def test_the_index_drops_the_tokens_of_an_expired_prefix(monkeypatch: pytest.MonkeyPatch) -> None:
    index, pipeline, now = prefix_index.PrefixIndex(b"secret"), ("stage",), asyncio.get_running_loop().time()
    index.remember(pipeline, [1, 2, 3])
    index.remember(pipeline, [4, 5, 6], on_disk=True)
    monkeypatch.setattr(prefix_index, "loop_time", lambda: now + prefix_index.PREFIX_TTL_SECONDS + 60)
    assert [index.known([1, 2, 3, 0]), index.known([4, 5, 6, 0])] == [{}, {pipeline: 3}]
    assert len(index._callers.order) == 1


async def test_a_cancelled_prefill_is_resumed_from_the_cache(
    keeping: InProcessSwarm, target: TinyModel, prompt: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A caller that times out before the first token usually repeats the request."""
    monkeypatch.setattr(prefix_lookup, "CACHE_LOOKUP_MIN_TOKENS", 100)
    long, compute = (prompt * 20)[:200], Scheduler.compute

    async def compute_only_the_beginning(scheduler, tree, kv_cache, frame, *others, **named):
        if frame.nodes[0].id > 64:
            await asyncio.Event().wait()
        return await compute(scheduler, tree, kv_cache, frame, *others, **named)

    reported: list[int] = []
    async with swarm_client(keeping.addresses, str(target), "none") as client:
        with monkeypatch.context() as patched:
            patched.setattr(Scheduler, "chunk_tokens_for", lambda *_: 16)
            patched.setattr("dsd_node.stage.chunked_prefill.prefill_budget", lambda *_: 16)
            patched.setattr(Scheduler, "compute", compute_only_the_beginning)
            asking = asyncio.create_task(ask(client, long, on_prefill=lambda done, _: reported.append(done)))
            await eventually(lambda: 64 in reported)
            asking.cancel()
            await asyncio.wait([asking])
        await eventually(lambda: kept(keeping) == [1, 1])
        answer = await ask(client, long)
        assert answer.stats.cached_tokens == 64
        target.greedy(long, NEW).assert_same(answer.token_ids)


@pytest.mark.faults("sessions")
async def test_cached_prefixes_are_private_to_their_caller(
    keeping: InProcessSwarm, target: TinyModel, prompt: list[int]
) -> None:
    client, other = [swarm_client(keeping.addresses, str(target), "none") for _ in range(2)]
    async with client, other:
        assert (await ask(client, prompt, caller="mia")).stats.cached_tokens == 0
        assert (await ask(client, prompt, caller="tom")).stats.cached_tokens == 0
        assert (await ask(other, prompt, caller="mia")).stats.cached_tokens == 0
        other._shared.prefixes = deepcopy(client._shared.prefixes)
        assert (await ask(other, prompt, caller="tom")).stats.cached_tokens == 0, "a tag opens nothing for another peer"
        again = await ask(client, prompt, caller="mia")
        assert again.stats.cached_tokens == len(prompt) - 1
        assert usage([Finished(0, again, ())], 1)["prompt_tokens_details"] == {"cached_tokens": len(prompt) - 1}


def test_each_stage_gets_a_different_cache_tag() -> None:
    texts, peers = prefix_index.PrefixIndex(b"secret", "mia"), [Identity.ephemeral().peer_id for _ in range(2)]
    assert texts.tag(peers[0]) != texts.tag(peers[1])


async def test_plaintext_sessions_without_a_tag_are_not_cached(
    new_swarm: InProcessSwarm, target: TinyModel, prompt: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    await new_swarm.start(target, range(LAYERS), transport=Plaintext(), keep_seconds=600.0)
    async with swarm_client(new_swarm.addresses, str(target), "none", insecure_loopback=True) as client:
        await ask(client, prompt)
        assert kept(new_swarm) == [1]
        monkeypatch.setattr(prefix_index.PrefixIndex, "tag", lambda *_: b"")
        await ask(client, prompt[1:])
        assert kept(new_swarm) == [1]


async def test_the_prompt_is_prefilled_again_when_the_caching_node_dies(target: TinyModel, prompt: list[int]) -> None:
    async with swarm_of(target, 1, keep_seconds=600.0) as swarm:
        await swarm.start(target, range(LAYERS), keep_seconds=600.0)
        async with swarm_client(
            swarm.addresses, str(target), "none", audit=None
        ) as client:  # whoever audits keeps the text too
            text = [*prompt, *(await ask(client, prompt)).token_ids, *prompt[:5]]
            await swarm.nodes[kept(swarm).index(1)].kill()
            answer = await ask(client, text)
            assert answer.stats.cached_tokens == 0
            target.greedy(text, NEW).assert_same(answer.token_ids)


async def test_the_prompt_is_prefilled_again_when_one_stage_evicted_it(
    keeping: InProcessSwarm, target: TinyModel, prompt: list[int]
) -> None:
    async with swarm_client(keeping.addresses, str(target), "none") as client:
        first = await ask(client, prompt)
        service = keeping.nodes[1].service
        await service._kv_allocator.drop_all()
        again = await ask(client, prompt)
        assert again.token_ids == first.token_ids
        assert again.stats.cached_tokens == 0
        assert (await ask(client, prompt)).stats.cached_tokens == len(prompt) - 1


async def test_keep_false_disables_the_prefix_cache(keeping: InProcessSwarm, target: TinyModel, prompt: list[int]) -> None:
    async with swarm_client(keeping.addresses, str(target), "none", keep=False) as client:
        await ask(client, prompt)
        assert (await ask(client, prompt)).stats.cached_tokens == 0
    assert kept(keeping) == [0, 0]


@pytest.mark.faults("sessions")
async def test_two_concurrent_requests_hit_the_same_prefix(
    keeping: InProcessSwarm, target: TinyModel, prompt: list[int]
) -> None:
    async with swarm_client(keeping.addresses, str(target), "none") as client:
        await ask(client, prompt)
        longer = [[*prompt, token] for token in prompt[:2]]
        answers = await asyncio.gather(*(ask(client, each) for each in longer))
        assert [answer.stats.cached_tokens for answer in answers] == [len(prompt)] * 2, "one takes it, and one has a copy"
        for question, answer in zip(longer, answers, strict=True):
            target.greedy(question, NEW).assert_same(answer.token_ids)


@pytest.mark.parametrize("is_whole", [True, False], ids=["whole", "its beginning"])
async def test_eviction_while_a_session_opens_does_not_change_the_output(
    keeping: InProcessSwarm, target: TinyModel, prompt: list[int], is_whole: bool
) -> None:
    """The prefix can be taken by another request, or evicted, while the next stage is being dialled."""
    async with swarm_client(keeping.addresses, str(target), "none") as client:
        first = await ask(client, prompt)
        service = keeping.nodes[0].service
        dial, dialled = service.channels.to, list[int]()

        async def slowly(*given: Any) -> Any:
            dialled.append(len(service._kv_allocator.kept))
            await service._kv_allocator.drop_all()
            return await dial(*given)

        service.channels.to = slowly  # type: ignore[method-assign]
        longer = [*prompt, *(first.token_ids if is_whole else ()), *prompt[:5]]
        async with client.conversation(positions=len(longer) + NEW, beginning=longer) as answers:
            async for _ in answers.ask(longer, max_new_tokens=NEW):
                pass
        target.greedy(longer, NEW).assert_same(answers.result.token_ids)
        assert dialled[0] == (not is_whole), "what a session takes whole is out of reach by then"


@pytest.mark.faults("sessions")
async def test_an_edited_prompt_is_prefilled_from_the_edit(
    keeping: InProcessSwarm, target: TinyModel, prompt: list[int]
) -> None:
    async with swarm_client(keeping.addresses, str(target), "none") as client:
        text = (prompt * 20)[:200]
        await ask(client, text)
        for at in (150, 1, 0):
            edited = [*text[:at], text[at] + 1, *text[at + 1 :]]
            answer = await ask(client, edited)
            assert answer.stats.cached_tokens == at
            target.greedy(edited, NEW).assert_same(answer.token_ids)


@pytest.mark.faults("sessions")
async def test_the_number_of_cached_prefixes_is_bounded(
    keeping: InProcessSwarm, target: TinyModel, prompt: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefix_cache, "MAX_CACHED_PREFIXES", 3)
    monkeypatch.setattr(prefix_index, "MAX_INDEXED_PREFIXES", 3)
    async with swarm_client(keeping.addresses, str(target), "none") as client:
        for token in range(1, 9):
            async with client.conversation(positions=64) as answers:
                async for _ in answers.ask([token, *prompt], max_new_tokens=NEW):
                    break  # and leaves
        assert kept(keeping) == [3, 3]
        assert client._shared.prefixes is not None
        assert len(client._shared.prefixes._callers.order) <= 3
        assert (await ask(client, [8, *prompt])).stats.cached_tokens == len(prompt)
        assert (await ask(client, [1, *prompt])).stats.cached_tokens == 0


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("is_full", [False, True], ids=["contexts", "memory"])
async def test_one_callers_prefixes_do_not_evict_anothers(
    target: TinyModel, prompt: list[int], monkeypatch: pytest.MonkeyPatch, is_full: bool
) -> None:
    async with swarm_of(target, 1, keep_seconds=600.0) as swarm, swarm_client(swarm.addresses, str(target), "none") as client:
        await ask(client, prompt, caller="mia")
        if is_full:
            service, span = swarm.nodes[0].service, swarm.nodes[0].engine.span
            service._quotas.grant(span.kv_bytes(5 * (len(prompt) + 1 + NEW)))
        else:
            monkeypatch.setattr(prefix_cache, "MAX_CACHED_PREFIXES", 3)
            monkeypatch.setattr(prefix_index, "MAX_INDEXED_PREFIXES", 3)
        for token in range(1, 9):
            await ask(client, [token, *prompt], caller="tom")
        assert kept(swarm) < [9]
        assert (await ask(client, [8, *prompt], caller="tom")).stats.cached_tokens == len(prompt)
        assert (await ask(client, prompt, caller="mia")).stats.cached_tokens == len(prompt) - 1


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("stage", [0, 1])
async def test_a_falsely_reported_cache_hit_does_not_change_the_output(
    target: TinyModel, prompt: list[int], stage: int
) -> None:
    async with swarm_of(target, 2, keep_seconds=600.0) as swarm, swarm_client(swarm.addresses, str(target), "none") as client:
        await ask(client, prompt)
        service = swarm.nodes[stage].service
        await service._kv_allocator.drop_all()
        claimed: list[int] = []

        def best(caller: object, beginning: PrefixHashes, _: object) -> tuple[None, int]:
            claimed.append(len(beginning))
            return None, len(beginning)

        service._kv_allocator.kept.match = best  # type: ignore[assignment]
        async with client.conversation(positions=len(prompt) + NEW, beginning=prompt) as answers:
            async for _ in answers.ask(prompt, max_new_tokens=NEW):
                pass
            target.greedy(prompt, NEW).assert_same(answers.result.token_ids)
        assert claimed[0] == len(prompt) - 1


@pytest.mark.faults("sessions")
async def test_a_full_prefix_cache_does_not_refuse_sessions(target: TinyModel, prompt: list[int]) -> None:
    async with swarm_of(target, 1, keep_seconds=600.0) as swarm:
        service, span = swarm.nodes[0].service, swarm.nodes[0].engine.span
        service._quotas.grant(span.kv_bytes(16 * (len(prompt) + 1 + NEW)))
        clients = [swarm_client(swarm.addresses, str(target), "none") for _ in range(3)]
        for client in clients:
            async with client:
                for token in range(1, 13):
                    await ask(client, [token, *prompt])
        assert 0 < service._kv_allocator.kept.nbytes <= service._quotas.total_bytes
        assert kept(swarm) < [36]


@pytest.mark.faults("sessions")
async def test_cached_prefixes_are_evicted_to_make_room_for_sessions(target: TinyModel, prompt: list[int]) -> None:
    async with swarm_of(target, 1, keep_seconds=600.0) as swarm, swarm_client(swarm.addresses, str(target), "none") as client:
        for token in prompt[:3]:
            await ask(client, [token, *prompt])
        assert kept(swarm) == [3]
        service, span = swarm.nodes[0].service, swarm.nodes[0].engine.span
        room = len(prompt) + 1 + NEW
        service._quotas.grant(span.kv_bytes(8 * room))  # a stranger may hold an eighth
        async with client.conversation(positions=room):
            assert kept(swarm) == [3], "there is room beside them"
            service._quotas.grant(span.kv_bytes(3 * room))
            await service._kv_allocator._evictor.evict_to_fit()
            assert kept(swarm) == [2], "what a session has is not theirs"


async def test_draining_empties_the_prefix_cache(target: TinyModel, prompt: list[int]) -> None:
    async with swarm_of(target, 1, keep_seconds=600.0) as swarm, swarm_client(swarm.addresses, str(target), "none") as client:
        await ask(client, prompt)
        assert kept(swarm) == [1]
        await swarm.nodes[0].service.sessions.drain()
        assert kept(swarm) == [0]
        await swarm.is_free()


async def test_cached_prefixes_expire(target: TinyModel, prompt: list[int]) -> None:
    async with swarm_of(target, 1, keep_seconds=0.05) as swarm, swarm_client(swarm.addresses, str(target), "none") as client:
        await ask(client, prompt)
        assert kept(swarm) == [1], "nothing expires until the periodic task runs"
        tidying = asyncio.create_task(swarm.nodes[0].service.sessions.close_idle(every=0.01))
        await eventually(lambda: kept(swarm) == [0])
        tidying.cancel()
        await swarm.is_free()


async def test_an_auditing_pipeline_caches_the_prefix_too(target: TinyModel, prompt: list[int]) -> None:
    async with swarm_of(target, 1, keep_seconds=600.0) as swarm:
        await swarm.start(target, range(LAYERS), keep_seconds=600.0)
        async with swarm_client(swarm.addresses, str(target), "none", audit=1.0) as client:
            await ask(client, prompt)
            assert client._shared.auditor is not None
            await client._shared.auditor._claims.join()
            assert client._shared.auditor.blocks_passed > 0
            assert kept(swarm) == [1, 1]


async def test_an_unused_session_returns_its_prefix_to_the_cache(
    keeping: InProcessSwarm, target: TinyModel, prompt: list[int]
) -> None:
    async with swarm_client(keeping.addresses, str(target), "none") as client:
        text = [*prompt, *(await ask(client, prompt)).token_ids]
        async with client.conversation(positions=len(text) + NEW, beginning=text):
            assert kept(keeping) == [0, 0], "the session has taken it"
        assert kept(keeping) == [1, 1]
        assert (await ask(client, text)).stats.cached_tokens == len(text) - 1


async def test_a_prefix_is_reused_when_there_is_no_room_to_copy_it(target: TinyModel, prompt: list[int]) -> None:
    async with swarm_of(target, 1, keep_seconds=600.0) as swarm, swarm_client(swarm.addresses, str(target), "none") as client:
        text = (prompt * 20)[:200]
        await ask(client, text)
        service, span = swarm.nodes[0].service, swarm.nodes[0].engine.span
        service._quotas.grant(span.kv_bytes(300))  # not for both
        async with client.conversation(positions=120, beginning=text[:101]) as answers:
            async for _ in answers.ask(text[:101], max_new_tokens=NEW):
                pass
            assert answers.result.stats.cached_tokens == 100
            target.greedy(text[:101], NEW).assert_same(answers.result.token_ids)
            await service._kv_allocator.drop_expired(0.0)
            assert kept(swarm) == [0]


async def test_regenerating_replaces_the_cached_completion_when_both_do_not_fit(target: TinyModel, prompt: list[int]) -> None:
    async with swarm_of(target, 1, keep_seconds=600.0) as swarm, swarm_client(swarm.addresses, str(target), "none") as client:
        text = (prompt * 20)[:200]
        first = await ask(client, text)
        service, span = swarm.nodes[0].service, swarm.nodes[0].engine.span
        service._quotas.grant(span.kv_bytes(300))
        for _ in range(2):
            again = await ask(client, text)
            assert (again.token_ids, again.stats.cached_tokens) == (first.token_ids, len(text) - 1)
            assert kept(swarm) == [1]


@pytest.mark.faults("sessions")
async def test_cancellation_during_a_cache_handover_keeps_the_prefix_and_leaks_no_memory(
    target: TinyModel, prompt: list[int]
) -> None:
    async with swarm_of(target, 1, keep_seconds=600.0) as swarm, swarm_client(swarm.addresses, str(target), "none") as client:
        memories, engine = swarm.nodes[0].service._kv_allocator, swarm.nodes[0].engine
        for token in range(1, 4):
            await ask(client, [token, *prompt])
        oldest = next(iter(memories.kept))
        caller, text = oldest.caller, oldest.text
        claim = memories.claim(bytes(16), KvRequest(caller.peer, 64, 64, caller, PrefixHashes.of(text.tokens.tolist())))
        assert claim.takes_context
        async with engine.held_up():
            for leaving in (memories.open(claim), memories.drop_all()):
                task = asyncio.create_task(leaving)
                await asyncio.sleep(0)
                task.cancel()
                await asyncio.wait([task])
            memories.cancel(claim)
            assert memories.kept.match(caller, claim.wanted.prefix)[1] == len(text)
        await memories.drop_expired(0.0)
        again = await ask(client, [1, *prompt])
        assert again.stats.cached_tokens == len(prompt)
        target.greedy([1, *prompt], NEW).assert_same(again.token_ids)
        await memories.drop_all()
        await swarm.is_free()


async def test_the_prompt_is_prefilled_again_when_copying_the_prefix_fails(
    keeping: InProcessSwarm, target: TinyModel, prompt: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    def copy(*_: object) -> None:
        raise OutOfCapacity("there is no room for it")

    text = (prompt * 20)[:200]
    async with swarm_client(keeping.addresses, str(target), "none") as client:
        await ask(client, text)
        monkeypatch.setattr(keeping.nodes[1].engine.span, "copy", copy)
        answer = await ask(client, text[:90])
        assert answer.stats.cached_tokens == 0
        target.greedy(text[:90], NEW).assert_same(answer.token_ids)
