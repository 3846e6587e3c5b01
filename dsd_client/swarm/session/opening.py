"""Opens a session: sizes it, compiles its constraints, encodes its images, and connects its first lane and its drafter."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

from dsd_client.processing.images.blind_drafter import BlindDrafter
from dsd_client.processing.images.encoder import ImageEncoder
from dsd_client.processing.images.prompt import tiles_of
from dsd_client.processing.prompt_length import PIECE_CHARACTERS
from dsd_client.processing.target_model import TargetModel
from dsd_client.swarm.conversation_options import ChatKey, ConversationOptions, Schema, definition_of
from dsd_client.swarm.drafters.draft_cache import DraftCacheSource
from dsd_client.swarm.peers.pipeline_choice import ANY, RouteConstraints
from dsd_client.swarm.peers.stage import Stage
from dsd_client.swarm.peers.swarm import Swarm
from dsd_client.swarm.plugins.drafter import PluginSource
from dsd_client.swarm.plugins.runner import PluginRunner
from dsd_client.swarm.session.auditing import Auditor
from dsd_client.swarm.session.driver import Conversation
from dsd_client.swarm.session.image_frames import NO_IMAGES, SessionImages
from dsd_client.swarm.session.lane_source import MIN_COMPLETION_TOKENS, LaneSource
from dsd_client.swarm.session.output_stream import AnswerStream
from dsd_client.swarm.session.prefix_index import PrefixIndex
from dsd_client.swarm.session.relaxation import AcceptanceOptions, Relaxer
from dsd_client.swarm.session.setup import (
    branch_slack,
    choice_rule,
    cold_state,
    decoding_of,
    draft_share,
    may_decode_ahead,
    may_use_head,
    new_session,
    rule_beside_head,
    warm_start_key,
)
from dsd_client.swarm.session.tracing import Traced
from dsd_client.swarm.session.waiting import RequestWait
from dsd_core.errors import DsdError, PromptTooLong, UsageError
from dsd_core.speculation.drafting.contexts import Drafter
from dsd_core.speculation.drafting.guide import Guide
from dsd_core.speculation.prefix import packed
from dsd_core.speculation.sampling.target import Grammar
from dsd_core.speculation.schedules.warm_start import WarmStartCache
from dsd_engine.drafters.local import DrafterSource, SessionDrafter
from dsd_engine.grammar.grammars import Grammars
from dsd_engine.grammar.schema import schema_grammar

MIN_CROWD = 8
"""The number of sessions on a pipeline, as in a batch job, from which a new one starts as part of a group.

Otherwise it would send drafts all through its wait for the first token. Fewer may well be idle conversations.
"""


@dataclass
class SessionOpener:
    """Opens a client's sessions with the state that they share."""

    swarm: Swarm
    target: TargetModel
    images: ImageEncoder
    prefixes: PrefixIndex | None
    auditor: Auditor | None
    timeout: float
    absence_seconds: float
    """The user's own timeout, or infinite if absent stages are waited for as long as that is worth it."""

    def __post_init__(self) -> None:
        tokenizer = self.target.tokenizer
        self.relaxer = Relaxer(self.target, self.swarm)
        self.grammars = Grammars(lambda: tokenizer, self.target.shape.vocab_size)
        self.warm_starts = WarmStartCache()

    def prefixes_of(self, caller: str, chat: ChatKey | None = None) -> PrefixIndex | None:
        return self.prefixes.of(caller, chat) if self.prefixes is not None else None

    async def pipeline(self, wishes: RouteConstraints = ANY) -> tuple[Stage, ...]:
        """Return the pipeline that a new session would use. This waits for nodes that are starting, but for no absent one."""
        shape = self.target.shape
        return await RequestWait(self.swarm, shape, self.timeout).outlast(partial(self.swarm.pipeline, shape, wishes), wishes)

    @asynccontextmanager
    async def open(
        self, given: ConversationOptions, drafts: DrafterSource | Drafter | None, positions: int, at_once: bool,
        answer_at: int | None, beginning: Sequence[int],
    ) -> AsyncIterator[AnswerStream]:  # fmt: skip
        """Open a session with the complete options `given`. `SwarmClient.conversation` describes the other arguments."""
        called_at = asyncio.get_running_loop().time() if at_once else None
        if positions < 1:
            raise UsageError(f"the session's context length is {positions}", "ask for at least 1 token")
        drafts = drafts if given["speculation"] != "off" and given["head_drafts"] != "only" else None
        plugins = PluginRunner(self.timeout)
        if isinstance(drafts, DraftCacheSource):
            drafts = drafts.of(given["caller"], given["chat_key"])
        elif isinstance(drafts, Drafter):
            drafts = PluginSource(drafts, self.target.shape.vocab_size, plugins)
        uses_head = may_use_head(given, drafts)
        asked = AcceptanceOptions.of(given)
        schema = given["schema"]
        schema = None if schema is None else definition_of(schema)
        grammar = await self.compile_constraint(schema, given["grammar"])
        rule = choice_rule(given, self.target, asked, drafts, grammar, answer_at)
        matcher = await self.grammars.matcher(grammar) if grammar else None
        guide = Guide(matcher.copy(), rule.answer_at) if matcher else None
        kept = self.prefixes_of(given["caller"], given["chat_key"])
        tiles = tiles_of(beginning)
        images = SessionImages(tiles, self.images.width) if tiles else NO_IMAGES
        wait = RequestWait(self.swarm, self.target.shape, self.timeout, self.absence_seconds, given["on_wait"], given["caller"])
        head_rule = rule_beside_head(rule, given, asked) if uses_head else None
        source = LaneSource(
            self.swarm, self.target.shape, rule, positions, wait, kept, head_rule=head_rule, prompt_tokens=answer_at,
            images=images, on_queue=given["on_queue"], is_tool_step=given["is_tool_step"], boundaries=given["boundaries"],
            decoding=decoding_of(given, drafts),
        )  # fmt: skip
        await source.fit(branch_slack(given, drafts))
        if images:  # Only now, since encoding may take minutes that a refusal would waste.
            if len(beginning) >= self.target.shape.max_positions:
                raise PromptTooLong.of(len(beginning), self.target.shape.max_positions)
            await images.encode(self.images, given["on_encode"])
        text = packed(beginning)
        link = await (source.begin(text) if at_once else source.open_first(text))
        drafter: SessionDrafter | None = None
        try:
            await asyncio.sleep(0)  # Lets the OpenSession calls go out before the first frame is built.
            drafter = await drafts.open(rule, source.capacity) if drafts else None
            relaxation = await self.relaxer.open(
                asked, rule.params, link.stages, drafts, drafter, has_head=link.head is not None
            )
            signal = await self.relaxer.signal(asked) if given["record_drafts"] else None
        except BaseException:
            await link.close()
            if drafter is not None:
                await drafter.close()
            await plugins.close()
            raise
        cold = partial(cold_state, given, link.stages, draft_share(drafts, self.target))
        learnt = self.warm_starts.take(warm_start_key(given, link.stages, guide), given["caller"], cold)
        sessions = max(self.swarm.load.of(stage, 1).running for stage in link.stages)
        learnt.estimates.expected_sessions = sessions if sessions >= MIN_CROWD else 0
        session = new_session(
            given, self.target, link.stages, drafter, learnt,
            positions=positions, capacity=source.capacity, round_seconds=self.timeout, acceptance=relaxation.rule, guide=guide,
            uses_head=uses_head, allows_runs=may_decode_ahead(given, drafts),
        )  # fmt: skip
        if images and drafter is not None:
            drafter = BlindDrafter(drafter, self.target.tokenizer)
        arbiter = self.auditor.arbiter if self.auditor else None
        conversation = Conversation(session, link, source, drafter, plugins, arbiter=arbiter, on_prefill=given["on_prefill"])
        try:
            async with conversation:
                traced = Traced(self.target.name, given["speculation"])
                yield AnswerStream(
                    conversation, self.target, rule, relaxation, given["logprobs"], traced, self.auditor, called_at, kept,
                    matcher, schema, given["boundaries"], given["chat_key"], signal,
                )  # fmt: skip
        finally:  # After a failover, the estimates describe the last pipeline.
            self.warm_starts.give_back(warm_start_key(given, conversation.stages, guide), given["caller"], learnt)

    async def compile_constraint(self, schema: Schema | None, grammar: str | None) -> Grammar | None:
        if schema is not None:
            grammar = await asyncio.to_thread(schema_grammar, definition_of(schema))
        if grammar is None:
            return None
        asked = Grammar(grammar, tuple(sorted(self.target.end_tokens)))
        await self.grammars.matcher(asked)
        return asked

    async def default_max_tokens(self, prompt_tokens: int) -> int:
        """Return the limit of a completion that has none. During an absence it is the usual one, since the request waits."""
        swarm, usual, layers = self.swarm, self.swarm.usual_context, self.target.shape.num_layers
        large_enough = RouteConstraints(tokens=min(prompt_tokens + MIN_COMPLETION_TOKENS, usual.tokens))

        def will_wait() -> bool:
            return usual.awaited_tokens > 0 and not swarm.stages.has_pipeline(layers, large_enough)

        try:
            if not will_wait():
                tokens = await self._present_max_tokens(prompt_tokens)
                if not will_wait():
                    return tokens
        except DsdError:
            if not (will_wait() or swarm.stages.health.repair_seconds_left(layers, asyncio.get_running_loop().time())):
                raise
        return max(1, usual.tokens - prompt_tokens)

    async def _present_max_tokens(self, prompt_tokens: int) -> int:
        shape = self.target.shape
        wanted = shape.max_positions - prompt_tokens
        context = await RequestWait(self.swarm, shape, self.timeout).outlast(partial(self.swarm.context_length, shape))
        large_enough = RouteConstraints(tokens=min(prompt_tokens + MIN_COMPLETION_TOKENS, context))
        stages = await self.pipeline(large_enough)
        reservable = min(context, *(stage.max_session_tokens for stage in stages)) - prompt_tokens
        return max(1, min(wanted, reservable))

    async def tokens(self, prompt: str | Sequence[int]) -> Sequence[int]:
        """Return a raw prompt's packed token ids. A long text is tokenized in a thread, or it would stall other completions."""
        target = self.target
        if isinstance(prompt, str) and len(prompt) > PIECE_CHARACTERS:
            return packed(await asyncio.to_thread(target.tokens, prompt, context=target.shape.max_positions))
        return packed(target.tokens(prompt))
