"""The table's rows. A name is FEATURE/INTERFACE."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from benchmarks.features import api_jobs, command_jobs, inputs, local_jobs, page_jobs, sdk_jobs
from benchmarks.features.command_jobs import DSD
from benchmarks.features.dialects import ANTHROPIC, APIS, OLLAMA, OPENAI, RESPONSES
from benchmarks.features.rig import Run

STREAMED = 100, "tokens"
TEXTS = 20, "texts"
"""So many texts are enough for the warm-up to include an encoder's one speed test, which its first large pass starts."""
ONCE = 0, ""
"""The size of a job that has none."""


@dataclass(frozen=True, slots=True)
class Row:
    name: str
    size: int
    unit: str
    job: Callable[[Run], Awaitable[object]]
    has_rival: bool
    """Whether llama-server does the same job."""


def row(name: str, size: tuple[int, str], job: Callable[..., Awaitable[object]], rival: bool = False, **given: Any) -> Row:
    return Row(name, *size, partial(job, **given), rival)


def _chats(feature: str, size: tuple[int, str], **given: Any) -> list[Row]:
    rivalled = OPENAI, ANTHROPIC
    over_http = (row(f"{feature}/{api.name}", size, api_jobs.chat, api in rivalled, api=api, **given) for api in APIS)
    return [*over_http, row(f"{feature}/sdk", size, sdk_jobs.chat, **given)]


def _streams(kind: str) -> list[Row]:
    over_http = (row(f"{kind}/{api.name}", STREAMED, api_jobs.stream, api is OPENAI, api=api, kind=kind) for api in APIS)
    return [*over_http, row(f"{kind}/sdk", STREAMED, sdk_jobs.stream, kind=kind)]


def _actions(name: str, size: tuple[int, str], job: Callable[..., Awaitable[object]], *actions: str) -> list[Row]:
    return [row(name.format(action), size, job, action=action) for action in actions]


ROWS = (
    *_chats("history", (200, "messages")),
    *_chats("next_turn", (200, "messages"), turns=2),
    *(row(f"truncation/{api.name}", (200, "messages"), api_jobs.truncate, api=api) for api in (OPENAI, RESPONSES, OLLAMA)),
    *_chats("tools", (20, "tools"), has_tools=True),
    row("tools_again/openai", (20, "tools"), api_jobs.chat, True, api=OPENAI, turns=2, has_tools=True),
    *(row(f"count_{name}/anthropic", (30_000, "characters"), api_jobs.count, True, script=name) for name in inputs.SCRIPTS),
    row("tokenize/llama", (6000, "tokens"), api_jobs.tokenize, True),
    row("detokenize/llama", (6000, "tokens"), api_jobs.detokenize, True),
    row("infill/llama", (200, "tokens"), api_jobs.infill),
    row("schema_members/openai", (50, "members"), api_jobs.schema, True, shape="members"),
    row("schema_levels/openai", (5, "levels"), api_jobs.schema, True, shape="levels"),
    *(row(f"schema_{shape}/openai", (20, "branches"), api_jobs.schema, True, shape=shape) for shape in ("anyOf", "oneOf")),
    row("refuse_prompts/openai", (70_000, "prompts"), api_jobs.refuse, field="prompt"),
    row("refuse_history/openai", (3000, "empty messages"), api_jobs.refuse, field="messages"),
    *_streams("text"),
    row("text/page", STREAMED, page_jobs.stream),
    row("text/command", STREAMED, command_jobs.chat),
    *_streams("reasoning"),
    *_streams("call"),
    row("custom_call/responses", STREAMED, api_jobs.stream_custom_call),
    row("completion/openai", STREAMED, api_jobs.stream_raw, True, path="/v1/completions"),
    row("completion/llama", STREAMED, api_jobs.stream_raw, True, path="/completion"),
    row("logprobs/openai", (2, "per token"), api_jobs.logprobs, True),
    row("choices/openai", (2, "choices"), api_jobs.choices),
    row("stops/openai", (6, "strings"), api_jobs.stops, True),
    row("batch/sdk", (10, "questions"), sdk_jobs.batch),
    row("score/sdk", (200, "tokens"), sdk_jobs.score),
    row("text_file/page", (200, "kB"), api_jobs.text_file),
    row("pdf/page", (4, "pages"), api_jobs.pdf),
    row("images/openai", (1, "images"), api_jobs.images, True),
    row("embed/openai", TEXTS, api_jobs.embed, path="/v1/embeddings"),
    row("embed/ollama", TEXTS, api_jobs.embed, path="/api/embed"),
    row("embed/sdk", TEXTS, sdk_jobs.embed),
    row("rerank/cohere", TEXTS, api_jobs.rerank),
    *(row(f"draw_{kind}/terminal", (400, "tokens"), local_jobs.terminal, kind=kind) for kind in local_jobs.BLOCKS),
    *_actions("chat_{}/terminal", (6000, "tokens"), local_jobs.chat_store, "save", "resume", "list"),
    *_actions("chat_{}/page", (20, "turns"), page_jobs.long_chat, "import", "open", "export", "continue"),
    *_actions("chats_{}/page", (20, "chats"), page_jobs.many_chats, "list", "search"),
    *_actions("{}/club", (100, "invitations"), local_jobs.club, "invite", "revoke", "backup"),
    *_actions("disk_{}/node", (100, "prefixes"), local_jobs.disk_cache, "open", "first", "save"),
    row("import/sdk", ONCE, command_jobs.python, arguments=["-c", "from dsd_client import Client"], expected=""),
    row("help/command", ONCE, command_jobs.python, arguments=[*DSD, "--help"], expected="Usage"),
    row("models/command", ONCE, command_jobs.python, arguments=[*DSD, "models"], expected="smollm2"),
    row("status/command", ONCE, command_jobs.with_swarm, arguments=["status", "--json"], expected="peer_id"),
    *(row(f"plan_{count}_machines/command", ONCE, command_jobs.plan, machines=count) for count in (2, 8)),  # It takes no more.
)
