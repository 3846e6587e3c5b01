"""Turns an InferenceRequest into a GenerationRequest: renders and tokenises the prompts, and applies defaults and limits."""

import asyncio
import logging
import secrets
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial

from dsd_client.chat.messages import InvalidRequest
from dsd_client.chat.reasoning_setting import with_default
from dsd_client.chat.request import ChatRequest, PreparedPrompt, ToolChoice, prepare_chat
from dsd_client.chat.truncation import truncated_length
from dsd_client.gateway.config import GatewayConfig
from dsd_client.gateway.engine.fim import fim_prompt
from dsd_client.gateway.engine.generation import GenerationRequest
from dsd_client.gateway.engine.line_stops import LineStops
from dsd_client.gateway.engine.long_requests import MAX_SHORT_CHARACTERS, Queues, has_images, is_likely_oversized
from dsd_client.gateway.engine.prompt_cuts import after_preceding, cut_around_cursor, cut_infill, cut_preceding
from dsd_client.gateway.models.served_model import ServedModel
from dsd_client.gateway.protocol.inference import MAX_BATCH, Chat, InferenceRequest, Infill, RawPrompts
from dsd_client.processing.fim_tokens import detect_fim_tokens
from dsd_client.processing.prompt_length import Encode, refuse_oversized
from dsd_client.swarm.capacity import prompt_too_long
from dsd_client.swarm.conversation_options import MAX_NEW_TOKENS, ConversationOptions
from dsd_core.errors import ErrorText, PromptTooLong, UsageError
from dsd_core.speculation.sampling.sampling import SamplingParams

log = logging.getLogger(__name__)

MAX_BATCH_SCORED_TOKENS = 1 << 18
"""Maximum number of prompt tokens with log-probabilities in one response, which is held in RAM."""


class Preprocessor:
    """Prepares requests for one model. Tokenization runs in worker threads, because a long text would block the event loop."""

    def __init__(self, model: ServedModel, config: GatewayConfig, queues: Queues) -> None:
        self._model = model
        self._client = model.client
        self._config = config
        self._queues = queues

    @property
    def _max_positions(self) -> int:
        """The model's own context length. Prompts are counted up to it, so that a refusal can name a setting that fits."""
        return self._client.target.shape.max_positions

    async def prepare(self, request: InferenceRequest, caller: str) -> GenerationRequest:
        """Validate and tokenise a request. Raises InvalidRequest, which names the field at fault, or PromptTooLong."""
        context = await self._client.context_length()
        request = self._with_default_window(request)
        match request.prompt:
            case Chat() as chat:
                job = partial(self._chat, request, chat, caller, context)
            case RawPrompts() as raw:
                job = partial(self._raw, request, raw, caller, context)
            case Infill() as infill:
                job = partial(self._infill, request, infill, caller, context)
        with _in_api_terms(request), self._awaiting_images(request):
            try:
                return await self._queues.run(request, job)
            except PromptTooLong as error:
                is_cut = isinstance(request.prompt, Infill) and (request.fills_context or request.prompt.keeps_nearest)
                if is_cut:  # The cut needs the prompt's end, so all of it is tokenized after all.
                    return await self._queues.oversized.run(partial(job, allow_oversized=True))
                if outage := self._client.outage_behind(error):
                    raise outage from None
                if error.limit == context or error.prompt_tokens is None:
                    raise
                # It exceeds even the model's limit, but an agent has to compact it to the swarm's.
                raise PromptTooLong.of(error.prompt_tokens, context, is_lower_bound=True) from None

    async def tokenize(self, request: InferenceRequest, caller: str = "") -> Sequence[int]:
        """Return the token ids of a chat's prompt without compiling its grammar. Raises InvalidRequest."""
        chat = request.prompt
        assert isinstance(chat, Chat)
        unconstrained = replace(chat, tools=ToolChoice(told=chat.tools.told))
        render = partial(self._render, replace(request, schema=None), unconstrained, caller)
        with _in_api_terms(request), self._awaiting_images(request):
            if not is_likely_oversized(chat, self._max_positions):  # Finding out would tokenize its beginning twice.
                with suppress(PromptTooLong):
                    return (await self._queues.run(request, render)).prompt
            return (await self._queues.oversized.run(partial(render, allow_oversized=True))).prompt

    async def tokenize_text(self, text: str, encode: Encode) -> Sequence[int]:
        """Return `encode(text)`, for a text of any length."""

        async def whole() -> Sequence[int]:
            return await asyncio.to_thread(encode, text)

        if len(text) <= MAX_SHORT_CHARACTERS:
            return await whole()
        context = await self._client.context_length()
        try:
            await self._queues.long.run(lambda: asyncio.to_thread(refuse_oversized, text, context, encode))
        except PromptTooLong:
            return await self._queues.oversized.run(whole)
        return await self._queues.long.run(whole)

    def _awaiting_images(self, request: InferenceRequest) -> AbstractContextManager[None]:
        return self._client.images.awaited() if has_images(request) else nullcontext()

    def _with_default_window(self, request: InferenceRequest) -> InferenceRequest:
        """Apply the API's window for penalties, unless the request names one."""
        window = request.default_penalty_window
        if not window or "penalty_window" in request.sampling or not self._sampling(request).counts_tokens:
            return request
        return replace(request, sampling={**request.sampling, "penalty_window": window})

    async def _chat(
        self, request: InferenceRequest, chat: Chat, caller: str, context: int, allow_oversized: bool = False
    ) -> GenerationRequest:
        if request.max_tokens is None:
            request = replace(request, max_tokens=self._config.max_new_tokens or -1)
        prepared = await self._render(request, chat, caller, allow_oversized)
        generation = await self._generation(request, [prepared.prompt], caller, context, prepared.dropped)
        return replace(generation, prepared=prepared, is_chat=True)

    async def _render(
        self, request: InferenceRequest, chat: Chat, caller: str, allow_oversized: bool = False
    ) -> PreparedPrompt:
        tokenizer, asked = self._client.target.tokenizer, chat.template_variables
        variables = await asyncio.to_thread(lambda: with_default(tokenizer, asked, self._config.reasoning()))
        limit = request.max_tokens if request.max_tokens is not None and request.max_tokens >= 0 else None
        asked_chat = ChatRequest(
            chat.messages, chat.tools, request.schema, variables, chat.ending, chat.truncation, request.fills_context,
            request.ignore_eos,
        )  # fmt: skip
        return await prepare_chat(
            self._client, asked_chat, max_new_tokens=limit, caller=caller, allow_oversized=allow_oversized
        )

    async def _raw(self, request: InferenceRequest, raw: RawPrompts, caller: str, context: int) -> GenerationRequest:
        _require_batch_size(len(raw.prompts), request.choices)
        target, most = self._client.target, self._max_positions
        with _blaming("prompt"):
            prompts = await asyncio.to_thread(lambda: [target.tokens(prompt, context=most) for prompt in raw.prompts])
        if request.prompt_logprobs and (tokens := sum(map(len, prompts)) * request.choices) > MAX_BATCH_SCORED_TOKENS:
            message = ErrorText(
                f"prompt has {tokens} tokens to score, but the limit is {MAX_BATCH_SCORED_TOKENS}", "send a smaller batch"
            )
            raise InvalidRequest(message, "prompt")
        generation = await self._with_constraints(request, await self._generation(request, prompts, caller, context, Counter()))
        is_lossy = generation.options.get("acceptance", "exact") != "exact"
        return _as_infill(generation) if is_lossy and await asyncio.to_thread(self._has_gap, prompts) else generation

    def _has_gap(self, prompts: Sequence[Sequence[int]]) -> bool:
        """Return whether a prompt has fill-in-the-middle tokens, which many editor plugins write themselves."""
        fim = detect_fim_tokens(self._client.target.tokenizer)
        return fim is not None and any(fim.ids[fim.form.suffix] in prompt for prompt in prompts)

    async def _infill(
        self, request: InferenceRequest, infill: Infill, caller: str, context: int, allow_oversized: bool = False
    ) -> GenerationRequest:
        _require_batch_size(len(infill.prefixes), request.choices)
        target, length = self._client.target, truncated_length(context, request.max_tokens)
        most = None if allow_oversized else self._max_positions
        fim = await asyncio.to_thread(detect_fim_tokens, target.tokenizer)
        if fim is None and infill.fallback:
            return await self._chat(request, infill.fallback, caller, context, allow_oversized)
        if fim is None:
            raise InvalidRequest(
                "this model has no fill-in-the-middle tokens", "suffix", "serve a code model, or send no suffix"
            )
        with _blaming("prompt"):
            built = await asyncio.to_thread(
                lambda: [fim_prompt(fim, target, each, infill.suffix, infill.files, length, most) for each in infill.prefixes]
            )
        prompts, dropped = [prompt for prompt, _ in built], Counter(files=max(files for _, files in built))
        if infill.keeps_nearest:
            prompts = await asyncio.to_thread(lambda: [cut_around_cursor(prompt, fim, length) for prompt, _ in built])
        elif request.fills_context:
            prompts = await asyncio.to_thread(lambda: [cut_infill(prompt, fim, length, context) for prompt, _ in built])
        dropped["tokens"] = sum(len(prompt) for prompt, _ in built) - sum(map(len, prompts))
        generation = await self._with_constraints(request, await self._generation(request, prompts, caller, context, dropped))
        marks = frozenset(fim.ids.values()) - target.end_tokens
        return _as_infill(replace(generation, prepared=replace(generation.prepared, stop=fim.stop, marks=marks)))

    async def _with_constraints(self, request: InferenceRequest, generation: GenerationRequest) -> GenerationRequest:
        """Add the request's schema, validated before any KV capacity is reserved, or else its line limits."""
        if request.schema is None:
            has_limits = request.min_indent or request.line_deadline_seconds is not None
            stops = LineStops(min_indent=request.min_indent, deadline_seconds=request.line_deadline_seconds)
            return replace(generation, prepared=PreparedPrompt((), stops)) if has_limits else generation
        with _blaming("response_format"):
            await self._client.compile_constraint(schema=request.schema)
        return replace(generation, options={**generation.options, "schema": request.schema})

    def _continued(self, request: InferenceRequest, prompt: Sequence[int], context: int) -> tuple[Sequence[int], int]:
        """Return a prompt after those of the request's preceding tokens that stay, and the number that were cut."""
        target = self._client.target
        with _blaming("context"):
            preceding = target.tokens(request.preceding_tokens)
        kept = cut_preceding(preceding, len(prompt), context) if request.fills_context else preceding
        return after_preceding(prompt, kept, target), len(preceding) - len(kept)

    async def _generation(
        self, request: InferenceRequest, prompts: Sequence[Sequence[int]], caller: str, context: int, dropped: Counter[str]
    ) -> GenerationRequest:
        """Apply the defaults and limits. `dropped` counts what has been cut from the input so far, by its kind."""
        if request.preceding_tokens:
            fitted = await asyncio.to_thread(lambda: [self._continued(request, prompt, context) for prompt in prompts])
            prompts = [prompt for prompt, _ in fitted]
            dropped["tokens"] += sum(cut for _, cut in fitted)
        options = ConversationOptions(**self._config.options)
        options["caller"] = caller
        options.update(request.overrides)
        options["sampling"] = self._sampling(request)
        # Reporting the sampled token's log-probability needs at least one top candidate.
        options["logprobs"] = 0 if request.logprobs is None else max(1, request.logprobs)
        longest = max(map(len, prompts))
        remaining = context - longest
        if remaining < (0 if request.prompt_logprobs and request.max_tokens == 0 else 1):
            # No setting lengthens a second model's context.
            raise prompt_too_long(longest, context, context if self._model.is_second else self._max_positions)
        truncated = dict(+dropped)
        if truncated.keys() - {"reasoning"}:  # Many templates leave old reasoning out anyway.
            counts = ", ".join(f"{count} of its {kind}" for kind, count in truncated.items() if kind != "reasoning")
            log.warning("a request was truncated: the model does not see %s (the context length is %d)", counts, context)
        default_limit = self._config.max_new_tokens or MAX_NEW_TOKENS
        limit = default_limit if request.max_tokens is None else request.max_tokens
        return GenerationRequest(
            prompts=prompts,
            choices=request.choices,
            max_new_tokens=remaining if limit < 0 else min(limit, remaining),
            min_new_tokens=default_limit,
            context_length=context,
            prepared_for=self._model,
            truncated=truncated,
            warnings=request.warnings,
            stop=(*self._config.stop, *request.stop),
            options=options,
            prompt_logprobs=request.logprobs if request.prompt_logprobs else None,
        )

    def _sampling(self, request: InferenceRequest) -> SamplingParams:
        """Merge the sampling parameters: the request overrides the gateway, which overrides the model.

        A missing seed is drawn here, so that all choices share it.
        """
        overrides = {**self._config.sampling, **request.sampling}
        if overrides.get("top_p") == 0:
            overrides |= {"top_p": 1.0, "top_k": 1}  # greedy
        params = replace(self._client.target.sampling, **overrides)
        if request.ignore_eos:
            with _blaming("logit_bias"):
                params = self._client.target.without_end_tokens(params)
        return replace(params, seed=secrets.randbits(64)) if params.seed is None else params


def _as_infill(generation: GenerationRequest) -> GenerationRequest:
    structure = replace(generation.prepared.structure, is_infill=True)
    return replace(generation, prepared=replace(generation.prepared, structure=structure))


def _require_batch_size(prompts: int, choices: int) -> None:
    if prompts * choices > MAX_BATCH:
        raise InvalidRequest(f"n asks for {prompts * choices} completions, but the limit is {MAX_BATCH}", "n", "ask for fewer")


@contextmanager
def _blaming(param: str) -> Iterator[None]:
    """Turn a UsageError into an InvalidRequest for the field `param`."""
    try:
        yield
    except UsageError as error:
        raise InvalidRequest(ErrorText.of(error), param) from None


@contextmanager
def _in_api_terms(request: InferenceRequest) -> Iterator[None]:
    """Make an InvalidRequest name its field as the request's API does."""
    try:
        yield
    except InvalidRequest as error:
        raise InvalidRequest(ErrorText.of(error), request.field_name(error.param)) from None
