"""Turn a conversation's committed tokens into streamed text, results and statistics."""

import asyncio
from array import array
from collections import Counter
from collections.abc import AsyncGenerator, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import zip_longest
from typing import Any

from dsd_client.processing.detokenizer import Detokenizer
from dsd_client.processing.images.prompt import without_images
from dsd_client.processing.output.output_structure import OutputStructure
from dsd_client.processing.results import Chunk, DraftRecord, Result, Stats, Token
from dsd_client.processing.target_model import TargetModel
from dsd_client.swarm.conversation_options import ChatKey
from dsd_client.swarm.session.audit_claim import Claim
from dsd_client.swarm.session.auditing import Auditor
from dsd_client.swarm.session.driver import Conversation
from dsd_client.swarm.session.output_zones import OutputZones
from dsd_client.swarm.session.prefix_index import PrefixIndex
from dsd_client.swarm.session.relaxation import Relaxation, relaxed_note
from dsd_client.swarm.session.tracing import Traced, begin
from dsd_client.swarm.session.unclosed_reasoning import ReasoningCloser
from dsd_core.errors import DsdError, ProtocolError, UsageError
from dsd_core.speculation.acceptance.acceptance import CUSTOM_MODE
from dsd_core.speculation.acceptance.fates import DecidedDraft
from dsd_core.speculation.acceptance.protocols import ImportanceSignal
from dsd_core.speculation.acceptance.saving import seconds_saved
from dsd_core.speculation.counts import Counts
from dsd_core.speculation.events import CommittedToken, DraftKind, FinishReason, Origin
from dsd_core.speculation.ids import LaneId
from dsd_core.speculation.sampling.history import History
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.system.caller_errors import as_usage_error
from dsd_engine.grammar.matcher import Matcher
from dsd_engine.grammar.schema import Schema

NO_STATISTICS = "the last stage sends no statistics to judge by"
NO_GUARANTEE = "a greedy request has no bound on its divergence; a temperature above 0 gives one"
NO_GUARANTEE_OF_PLUGIN = "a custom rule has no bound on its divergence"


class AnswerStream:
    """The output stream of a conversation. Iterate over `ask` to generate a completion, then read `result`."""

    def __init__(
        self,
        conversation: Conversation,
        target: TargetModel,
        rule: ChoiceRule,
        relaxation: Relaxation,
        logprobs: int,
        traced: Traced,
        auditor: Auditor | None = None,
        called_at: float | None = None,
        kept: PrefixIndex | None = None,
        matcher: Matcher | None = None,
        schema: Schema | None = None,
        boundaries: Sequence[int] = (),
        chat_key: ChatKey | None = None,
        signal: ImportanceSignal | None = None,
    ) -> None:
        """Create the output stream of `conversation`.

        `called_at` is the event loop time at which the first request began, if that was before the session opened. `kept`
        indexes the caller's cached prefixes. `matcher` checks the rule's grammar, which was compiled from `schema`, if any.
        With a `signal`, each token lists its drafts.
        """
        self._conversation = conversation
        self._target = target
        self._rule = rule
        self._relaxation = relaxation
        self._logprobs = logprobs
        self._traced = traced
        self._auditor = auditor
        self._chat = auditor.chat_of(chat_key) if auditor and chat_key else None
        self._called_at = called_at
        self._kept = kept
        self._boundaries = boundaries
        self._matcher = matcher
        self._checked = History()
        """The tokens of the current completion that have been checked against the grammar."""
        self._schema = schema
        self._signal = signal
        self._tokens: list[Token] = []
        self._claims: list[tuple[LaneId | None, int]] = []
        """The lane that verified each token, and the target's choice according to that lane."""
        self._kl_bound = 0.0
        self._tokens_without_statistics = 0
        """The tokens from a last stage that has left out the statistics that relaxed acceptance needs."""
        self._result: Result | None = None

    @property
    def result(self) -> Result:
        """The most recent completion. Reading it before one has finished raises UsageError."""
        if self._result is None:
            raise UsageError("there is no result yet", "iterate over the chunks first")
        return self._result

    async def ask(
        self,
        prompt: Sequence[int],
        *,
        max_new_tokens: int,
        stop: Sequence[str] = (),
        marks: Collection[int] = (),
        structure: OutputStructure | None = None,
        settings: Mapping[str, int] | None = None,
    ) -> AsyncGenerator[Chunk, None]:
        """Generate a completion of `prompt`, and yield its chunks as they are committed.

        `prompt` is the whole context; only tokens that the stages lack are sent. `marks` are special tokens to keep in the
        text. `structure` separates free text, where `stop` applies, from structured output. `settings` are a chat's
        `prompt_settings`, which explain a miss of the prefix cache.

        Closing the iterator early cancels the request and leaves the partial output in `result`. A failure raises a DsdError
        whose `text` and `token_ids` hold the output so far.
        """
        if self._conversation.session.answering:
            raise UsageError("the previous request is still running", "wait for it to finish or close it first")
        with as_usage_error("the prompt, max_new_tokens or stop cannot be used"):
            if max_new_tokens < 1:
                raise UsageError(f"max_new_tokens is {max_new_tokens}", "it must be at least 1")
            if self._rule.needs_prompt_length and len(prompt) != self._rule.answer_at:
                expected = self._rule.answer_at
                raise UsageError(f"the conversation is for one prompt of {expected} tokens, not {len(prompt)}", "open another")
            images = self._conversation.images
            images.require_same(prompt)
            text_tokens = without_images(prompt) if images else prompt
            self._tokens, self._claims, self._checked = [], [], History()
            self._kl_bound, self._tokens_without_statistics = 0.0, 0
            if structure is None or self._schema is not None:
                structure = OutputStructure(schema=self._schema)
            text = Detokenizer(self._target.tokenizer, text_tokens, structure.stop_scanner(stop), marks)
        relaxation, zones = self._relaxation.for_output(structure, self._rule.grammar), None
        if relaxation.texts is not None:
            detokenizer = Detokenizer(self._target.tokenizer, text_tokens, marks=marks)
            zones = OutputZones(
                relaxation.texts, text_tokens, structure, detokenizer, relaxes_reasoning=relaxation.relaxes_reasoning
            )
        clock, self._called_at = _RequestMeter(self._conversation, self._called_at), None
        reason = FinishReason.CANCELLED
        failure: Exception | None = None
        trace = self._conversation.lanes.trace = begin(self._traced, max_new_tokens)
        is_exact, closer = not relaxation.is_lossy, None
        has_callers_grammar = self._rule.grammar is not None and self._rule.grammar.text != structure.grammar
        if structure.form.thoughts is None or has_callers_grammar:
            answer = self._conversation.answer(prompt, max_new_tokens, self._target.end_tokens, zones, is_exact)
        else:
            closer = ReasoningCloser(
                self._conversation, self._target, structure, prompt, self._tokens, max_new_tokens, self._matcher, zones,
                is_exact, has_drift_budget=relaxation.drift_budget is not None,
            )  # fmt: skip
            answer = closer.tokens()
        try:
            async for committed in answer:
                clock.commit(len(committed))
                self._require_undisputed()
                self._require_grammatical(committed)
                records = await self._records(committed, self._signal) if self._signal else ()
                yield self._chunk(committed, text, records)
                if text.stopped:
                    await answer.aclose()
                    break
            await self._conversation.plugins.finish()
            rest = self._flush(text)  # Text that was held back may hold a stop string.
            ended = FinishReason.STOP if text.stopped else (self._conversation.finish_reason or reason)
            if ended is FinishReason.STOP and structure.has_schemas:
                await asyncio.to_thread(structure.validate, self._tokens)
            reason = ended
            if rest:
                yield rest
        except DsdError as error:
            failure = error
            if rest := self._flush(text):
                yield rest
            error.text, error.token_ids = self._text, tuple(token.id for token in self._tokens)
            raise
        except Exception as bug:
            failure = bug
            raise
        finally:
            await answer.aclose()
            self._flush(text)
            stats = clock.stats(self._rule, self._tokens, self._relaxed(relaxation))
            stats = replace(stats, reasoning_closed=closer is not None and closer.has_closed_at_limit)
            stats = self._with_relaxed_note(stats, relaxation)
            stats = self._with_cache_miss(stats, prompt, clock.started, settings or {})
            self._result = Result(tuple(self._tokens), self._text, reason, stats, text.stop_string)
            self._conversation.lanes.trace = None
            if trace:
                trace.end(self._result, self._conversation.route, failure)
            self._offer_for_audit(prompt, stats.cached_tokens)

    def _with_cache_miss(self, stats: Stats, prompt: Sequence[int], began: float, settings: Mapping[str, int]) -> Stats:
        """Record an answered prompt in the caller's history, and add the reason if it has missed the prefix cache."""
        heard = self._conversation.heard
        stages = next((heard[judge] for judge, _ in reversed(self._claims) if judge in heard), None)
        if self._kept is None or stages is None:
            return stats
        if (miss := self._kept.answered(prompt, stages, stats.cached_tokens, began, self._boundaries, settings)) is None:
            return stats
        return replace(stats, cache_miss=miss.reason.value, prompt_changed_at=miss.changed_at, cache_note=str(miss))

    def _require_grammatical(self, committed: Sequence[CommittedToken]) -> None:
        """Raise an error for a token outside the grammar: UsageError at a dead end, and otherwise ProtocolError.

        A stage constrains nothing at a dead end, or past such a token.
        """
        if self._matcher is None:
            return
        self._checked = self._checked.continued(len(self._checked), [token.token for token in committed])
        valid = self._matcher.valid_length(self._checked)
        if valid < len(self._checked):
            self._matcher.require_continuation(self._checked[:valid])
            cause = f"token {valid + 1} from the last stage at {self._conversation.route[-1]} breaks the grammar"
            raise ProtocolError(cause, "that node may be broken; ask its owner to restart it")

    def _require_undisputed(self) -> None:
        """Raise Refused if a stage that has chosen any of the tokens has become the suspect of an audit meanwhile."""
        for lane, pipeline in self._conversation.heard.items():
            dispute = self._auditor.arbiter.dispute_in(pipeline) if self._auditor else None
            if dispute and any(judge == lane for judge, _ in self._claims):
                raise dispute.error()

    def _relaxed(self, asked: Relaxation) -> dict[str, Any]:
        """Return the fields of `Stats` that describe relaxed acceptance."""
        drifts = [token.drift for token in self._tokens]
        lacks_statistics = asked.is_lossy and self._tokens_without_statistics > 0
        # After a failover, only a part of the completion may have come from such a stage.
        mode = "exact" if lacks_statistics and self._tokens_without_statistics == len(self._tokens) else asked.mode
        is_unbounded = mode == CUSTOM_MODE or (mode != "exact" and self._rule.params.temperature == 0)
        why_unbounded = NO_GUARANTEE_OF_PLUGIN if mode == CUSTOM_MODE else NO_GUARANTEE
        note = NO_STATISTICS if lacks_statistics else asked.note
        return {
            "acceptance_mode": mode,
            "acceptance_note": "; ".join(filter(None, (note, why_unbounded if is_unbounded else ""))),
            "kl_bound_nats": None if is_unbounded else self._kl_bound,
            "relaxed": sum(token.origin is Origin.RELAXED for token in self._tokens),
            "drift_nats": sum(drifts),
            "drift_max_nats": max(drifts, default=0.0),
            "drift_budget": asked.drift_budget,
            "tolerance": asked.tolerance,
            "latency_factor": asked.latency_factor,
        }

    def _with_relaxed_note(self, stats: Stats, asked: Relaxation) -> Stats:
        exact_because = NO_STATISTICS if asked.is_lossy else asked.note
        is_suspended = self._conversation.session.is_relaxing_suspended
        return replace(stats, relaxed_note=relaxed_note(stats, exact_because=exact_because, is_suspended=is_suspended))

    @property
    def _text(self) -> str:
        return "".join(token.text for token in self._tokens)

    async def _records(self, committed: Sequence[CommittedToken], signal: ImportanceSignal) -> list[tuple[DraftRecord, ...]]:
        return await self._conversation.plugins.call("acceptance", partial(_records, committed, len(self._tokens), signal))

    def _chunk(
        self, committed: Sequence[CommittedToken], text: Detokenizer, records: Sequence[tuple[DraftRecord, ...]]
    ) -> Chunk:
        """Detokenize committed tokens into a chunk, up to the token that completes a stop string. `records` may be empty."""
        tokens: list[Token] = []
        for token, drafts in zip_longest(committed, records):
            if text.stopped:
                break
            shown = self._token(token, text.push(token.token))
            tokens.append(replace(shown, drafts=drafts) if drafts else shown)
            self._claims.append((token.judge, token.verdict.choice))
            self._kl_bound += token.kl_bound
        self._tokens += tokens
        return Chunk(tuple(tokens), self._conversation.route)

    def _offer_for_audit(self, prompt: Sequence[int], cached_tokens: int) -> None:
        """Submit one claim to the auditor for each lane that returned verdicts, however few."""
        if self._auditor is None:
            return
        ids = tuple(token.id for token in self._tokens)
        images = self._conversation.images
        for lane, pipeline in self._conversation.heard.items():
            choices = {offset: choice for offset, (judge, choice) in enumerate(self._claims) if judge == lane}
            claim = Claim(pipeline, self._rule, prompt, ids, choices, self._kept, images, cached_tokens, self._chat)
            self._auditor.submit_claim(claim)

    def _flush(self, text: Detokenizer) -> Chunk | None:
        """Append held-back text to the last token and return it as a chunk without tokens, or None if there is none."""
        if not self._tokens:
            return None
        rest = text.flush(is_cut=self._tokens[-1].id not in self._target.end_tokens)
        if not rest:
            return None
        self._tokens[-1] = replace(self._tokens[-1], text=self._tokens[-1].text + rest)
        return Chunk((), self._conversation.route, rest)

    def _token(self, committed: CommittedToken, text: str) -> Token:
        top = committed.verdict.top
        self._tokens_without_statistics += not top
        own = next((best.log_prob for best in top if best.token == committed.token), None) if self._logprobs else None
        shown = top[: self._logprobs]
        return Token(committed.token, text, committed.origin, own, shown, committed.drift, is_forced=committed.is_forced)


def _schedule(counts: Counts) -> dict[str, Any]:
    """Return the fields of `Stats` that describe the schedule."""
    if (choice := counts.main_choice()) is None:
        return {}
    speed = 1 / choice.token_seconds if choice.token_seconds > 0 else 0.0
    return {"schedule": choice.schedule.value, "schedule_reason": choice.reason.value, "predicted_tokens_per_second": speed}


def _by_kind(counts: Counts) -> dict[str, dict[str, float]]:
    return {
        kind.value: {
            "tokens_per_frame": counts.brought[kind] / max(1, counts.frames),
            "judged": counts.judged[kind],
            "right": counts.right[kind] / counts.judged[kind] if counts.judged[kind] else 0.0,
        }
        for kind in DraftKind
        if counts.brought[kind] or counts.judged[kind]
    }


class _RequestMeter:
    """Measures one request's timings and its share of the conversation's cumulative counters."""

    def __init__(self, conversation: Conversation, started: float | None) -> None:
        self._conversation = conversation
        self._now = asyncio.get_running_loop().time
        self.started = self._now() if started is None else started
        self._first: float | None = None
        self._first_tokens = 0
        """The tokens that came together with the first: drafts that the prefill's last pass has verified."""
        self._last = self.started
        self._committed_at = array("d")
        """The time at which each token was committed."""
        self._counts_before = conversation.session.counts.snapshot()
        self._sent_before = conversation.lanes.bytes_sent
        self._received_before = conversation.lanes.bytes_received

    def commit(self, tokens: int) -> None:
        self._last = self._now()
        self._committed_at.fromlist([self._last] * tokens)
        if self._first is None:
            self._first, self._first_tokens = self._last, tokens

    def stats(self, rule: ChoiceRule, tokens: Sequence[Token], relaxed: dict[str, Any]) -> Stats:
        """Return the statistics of the completion `tokens`. The session may have committed more, past a stop string."""
        origins = Counter(token.origin for token in tokens)
        counts = self._conversation.session.counts.since(self._counts_before)
        conversation = self._conversation
        seconds = self._last - self.started
        first = self._last if self._first is None else self._first
        decoded, decode_seconds = max(0, len(tokens) - self._first_tokens), self._last - first
        return Stats(
            prompt_tokens=counts.prompt_tokens,
            cached_tokens=counts.cached_tokens,
            new_tokens=len(tokens),
            drafted=counts.drafted,
            accepted=origins[Origin.ACCEPTED] + origins[Origin.RELAXED],
            recovered=origins[Origin.RECOVERED],
            bonus=origins[Origin.BONUS],
            rejections=origins[Origin.RECOVERED],
            frames=counts.frames,
            late_frames=counts.late_frames,
            wasted=counts.wasted,
            near_ties=counts.near_ties,
            seconds=seconds,
            seconds_to_first_token=first - self.started,
            tokens_per_second=len(tokens) / seconds if seconds > 0 else 0.0,
            decode_tokens_per_second=decoded / decode_seconds if decode_seconds > 0 else 0.0,
            bytes_sent=conversation.lanes.bytes_sent - self._sent_before,
            bytes_received=conversation.lanes.bytes_received - self._received_before,
            network_seconds=counts.network_seconds,
            reroutes=counts.reroutes,
            lanes=conversation.session.lanes_serving,
            seed=rule.params.seed or 0,
            policy=self._conversation.session.report(),
            drafter=self._conversation.drafter_name,
            drafter_note=self._conversation.session.drafter_note() if self._has_draft_model else "",
            drafts=_by_kind(counts),
            activations=tuple(each.value for each in conversation.activations),
            seen_by=conversation.seen_by,
            relaxed_seconds_saved=seconds_saved([token.origin for token in tokens], self._committed_at),
            **_schedule(counts),
            **relaxed,
        )

    @property
    def _has_draft_model(self) -> bool:
        """A drafter that has fallen back to n-gram lookup gives the reason in its name."""
        return not self._conversation.drafter_name.startswith("ngram")


def _records(committed: Sequence[CommittedToken], first: int, signal: ImportanceSignal) -> list[tuple[DraftRecord, ...]]:
    """Return the records of each token, of which the first has the index `first` in the completion.

    `signal` gives the importance of the drafts that no rule has judged, so call this off the event loop.
    """
    return [
        tuple(_record(decided, position, signal) for decided in token.drafts) for position, token in enumerate(committed, first)
    ]


def _record(decided: DecidedDraft, position: int, signal: ImportanceSignal) -> DraftRecord:
    draft, importance = decided.draft, decided.importance
    if importance is None and draft.top:
        importance = signal(draft)
    confidence = draft.confidences[draft.token]
    return DraftRecord(position, draft.token, draft.choice, decided.rank, confidence, importance, draft.gap, decided.fate)
