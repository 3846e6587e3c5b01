"""`dsd-client generate`: complete a single prompt."""

import json
import sys
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from dsd_client.cli.commands.options import GenerationOptions
from dsd_client.cli.terminal import colors
from dsd_client.cli.terminal.log_lines import showing_logs
from dsd_client.cli.terminal.prefill_line import PrefillLine
from dsd_client.processing.results import Chunk, Stats
from dsd_client.swarm.open_request import OpenRequest
from dsd_client.swarm.own_node import client_with_own_node
from dsd_core.errors import DsdError, UsageError
from dsd_core.speculation.events import FinishReason
from dsd_core.system.written_text import SAVE_AS_UTF_8, NotText, read_text


async def generate(
    options: GenerationOptions, prompt: str, logprobs: int, form: str | None, schema: Path | None = None
) -> None:
    """Stream a completion to stdout as its tokens are committed, and print statistics to stderr."""
    wanted = read_schema(schema) if schema else None
    progress = PrefillLine()
    async with client_with_own_node(options.client) as client, client.open_request(
        prompt,
        max_new_tokens=options.max_new_tokens,
        stop=options.stop,
        schema=wanted,
        sampling=replace(client.target.sampling, **options.sampling),
        logprobs=logprobs,
        on_prefill=progress.show,
        on_queue=progress.show_position,
        on_wait=progress.show_wait,
        **options.conversation,
    ) as request:
        try:
            with showing_logs(progress.show_log):
                async for chunk in request:
                    progress.clear()
                    _show_chunk(chunk, form)
                    progress.follows_text = True
        except DsdError as error:
            _show_interrupted(request, error, form)
            raise
        finally:
            progress.clear()
        _show_result(request, form, options.limit)


def read_schema(file: Path) -> Mapping[str, Any]:
    """Read a JSON schema from a file. Raises UsageError if it is unreadable or not a JSON object."""
    try:
        schema = json.loads(read_text(file))
    except NotText as error:
        raise UsageError(f"the schema {file} cannot be read: {error}", SAVE_AS_UTF_8) from None
    except (OSError, ValueError, RecursionError) as error:
        raise UsageError(f"the schema {file} cannot be read ({_describe(error)})", "check the path and the file") from None
    if not isinstance(schema, Mapping):
        raise UsageError(f"{file} holds no JSON schema", "a schema must be a JSON object")
    return schema


def _describe(error: Exception) -> str:
    match error:
        case OSError():
            return error.strerror or str(error)
        case json.JSONDecodeError():
            return f"invalid JSON at line {error.lineno}, column {error.colno}"
        case _:
            return "invalid JSON"


def _show_chunk(chunk: Chunk, form: str | None) -> None:
    if form is None:
        colors.write(chunk.text)
    elif form == "json-lines":
        print(json.dumps(chunk.as_json()), flush=True)


def _show_result(request: OpenRequest, form: str | None, given_limit: int | None) -> None:
    if form is None:
        print(flush=True)
        if request.result.finish_reason is FinishReason.LENGTH and given_limit is None:
            print("[The default token limit has cut the completion; raise --max-new-tokens.]", file=sys.stderr)
        print(summary(request.result.stats), file=sys.stderr)
    else:
        print(json.dumps(request.result.as_json()), flush=True)


def _show_interrupted(request: OpenRequest, error: DsdError, form: str | None) -> None:
    """Finish printing a completion that an error interrupted, so that the partial output is not lost."""
    if not error.token_ids:
        return
    if form is None:
        print(flush=True)
    else:
        print(json.dumps(request.result.as_json() | {"finish_reason": "error", "error": str(error)}), flush=True)


def summary(stats: Stats) -> str:
    """Format a completion's statistics as one line."""
    drafts = f", {stats.accepted} of {stats.verified} drafts accepted" if stats.verified else ""
    if stats.acceptance_mode != "exact":
        drafts += f", {stats.relaxed_note}"
        drafts += f", drift {stats.drift_nats:.2f} nats" if stats.relaxed else ""
        drafts += "" if stats.kl_bound_nats is None else f", KL bound {stats.kl_bound_nats:.1f} nats"
    if stats.acceptance_note:
        drafts += f", {stats.acceptance_mode} acceptance: {stats.acceptance_note}"
    cached = f", {stats.cached_tokens} of {stats.prompt_tokens} prompt tokens cached" if stats.cached_tokens else ""
    cached += f", cache miss: {stats.cache_note}" if stats.cache_note else ""
    coded = f", {'/'.join(stats.activations)} activations" if set(stats.activations) - {"fp32"} else ""
    readers = dict.fromkeys(each["invitation"] or f"the node at {each['address']}" for each in stats.seen_by)
    seen = f", seen by {' and '.join(readers)}" if any(each["invitation"] for each in stats.seen_by) else ""
    late = f" ({stats.late_frames} sent ahead)" if stats.late_frames else ""
    decoding = f", then {stats.decode_tokens_per_second:.1f} tokens/s" if stats.decode_tokens_per_second else ""
    return (
        f"[{stats.new_tokens} tokens in {stats.seconds:.2f} s, {stats.tokens_per_second:.1f} tokens/s, "
        f"TTFT {1000 * stats.seconds_to_first_token:.0f} ms{decoding}, {stats.frames} frames{late}"
        f"{drafts}{cached}{coded}{seen}, seed {stats.seed}]"
    )
