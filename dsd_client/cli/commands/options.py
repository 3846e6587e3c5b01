"""Command-line options shared by several `dsd-client` commands, and their parsed form."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from dsd_client.chat.reasoning_setting import parse_setting
from dsd_client.cli.commands.home_swarm import with_home_swarm
from dsd_client.cli.commands.telemetry import with_telemetry
from dsd_client.swarm.conversation_options import (
    HEAD_DRAFTS,
    IMAGE_MAX_TOKENS,
    MAX_NEW_TOKENS,
    MIN_IMAGE_TOKENS,
    OPTIONS,
    SCHEDULES,
    SPECULATIONS,
    TIMEOUT_SECONDS,
)
from dsd_core.cli.log_options import with_log_options
from dsd_core.cli.option_types import MODEL_NAME, MODEL_NAMES, TokenCount, UnsplitString, UserPath, whole_lists
from dsd_core.errors import UsageError
from dsd_core.speculation.acceptance.acceptance import MODES
from dsd_core.system import data_dirs

if TYPE_CHECKING:
    from dsd_client.swarm.config import ClientConfig

Command = TypeVar("Command", bound=Callable[..., Any])

_SAMPLING = (
    *("temperature", "top_p", "top_k", "min_p"),
    *("repetition_penalty", "frequency_penalty", "presence_penalty", "logit_bias", "seed"),
)


class AuditRate(click.ParamType[float | str | None]):
    """The value of `--audit`: `auto`, the fraction of token blocks to audit, or None for `off`."""

    name = "share"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float | str | None:
        if value == "auto":
            return "auto"
        return None if value in (None, "off") else click.FloatRange(0, 1, min_open=True).convert(value, param, ctx)


class LaneCount(click.ParamType[int | None]):
    """The value of `--lanes`: a number of lanes, or None for `auto`, which lets the client choose."""

    name = "lanes"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int | None:
        return None if value in (None, "auto") else click.IntRange(min=1).convert(value, param, ctx)


class TokenBias(click.ParamType[tuple[int, float]]):
    """The value of `--logit-bias`: a token id and the bias added to its logit."""

    name = "bias"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[int, float]:
        if isinstance(value, tuple):
            return value
        token, separator, bias = value.partition(":")
        if not (separator and token.isdecimal()):
            self.fail(f"{value!r} is not TOKEN:BIAS, such as 1234:-5", param, ctx)
        return int(token), click.FLOAT.convert(bias, param, ctx)


class ReasoningSetting(click.ParamType[str]):
    """The value of `--reasoning`."""

    name = "effort"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        try:
            return parse_setting(str(value))
        except UsageError as error:
            self.fail(str(error), param, ctx)


with_reasoning = click.option(
    "--reasoning",
    type=ReasoningSetting(),
    metavar="off|on|EFFORT|TOKENS",
    help="How much the model reasons. An effort, from minimal, low, medium, high and xhigh to max, becomes the model's "
    "nearest one. A number limits the tokens of reasoning. [default: the model's]",
)
_DRAFTER = click.option(
    "--drafter",
    metavar=f"auto|{MODEL_NAME}|recall[:FILE]|ngram|swarm|none",
    help="Source of draft tokens. auto: download the swarm's recommended draft model, or a small one that suits the target. "
    "recall: a draft cache of earlier predictions and texts, optionally preloaded from a FILE written by `remember`. "
    "ngram: prompt lookup. swarm: a draft model served by a peer. [default: auto if that model is cached, else recall]",
)
_TIMEOUT = click.option(
    "--timeout",
    type=float,
    metavar="SECONDS",
    help="Time limit for one pipeline round trip, and for finding replacements for lost stages. "
    f"[default: {TIMEOUT_SECONDS:g}, but up to 10 minutes for a machine that has just left]",
)
with_trust = click.option(
    "--trust",
    type=UnsplitString(),
    callback=whole_lists,
    multiple=True,
    metavar="NAME|PEER_ID",
    help="Send prompts only to these nodes: the founder's name, an invitation's name or an id; repeatable. [default: all]",
)
_SWARM_OPTIONS = [
    click.option(
        "--join",
        multiple=True,
        metavar="ADDRESS|CODE|TOKEN",
        help="HOST[:PORT] of any node, a join code as CODE[@HOST], or a join token; repeatable. [default: the last swarm]",
    ),
    click.option("--model", metavar=MODEL_NAME, help=f"Target model. {MODEL_NAMES} [default: the swarm's]"),
    _DRAFTER,
    click.option(
        "--data-dir",
        type=UserPath(),
        metavar="DIR",
        help="Directory for the client's identity key, known peers and saved chats. [default: the user's data directory]",
    ),
    click.option("--insecure-loopback", is_flag=True, help="Connect without TLS, to local nodes started with the same flag."),
    _TIMEOUT,
]

_MODE_OPTIONS = [
    click.option(
        "--speculation",
        type=click.Choice(SPECULATIONS),
        default=OPTIONS["speculation"].default,
        show_default=True,
        help="Speculative decoding mode. off: one token per pipeline pass; blocking: alternate drafting and verification; "
        "streaming: keep drafting while the stages verify.",
    ),
    click.option(
        "--schedule",
        type=click.Choice(SCHEDULES),
        default=OPTIONS["schedule"].default,
        show_default=True,
        metavar="NAME",
        help="Force a schedule, even a slower one: plain, rounds (DSD's), 'idle drafting', 'taking turns' or "
        "'pipelined trees' (DSI's, with --candidates 1). It overrides --speculation.",
    ),
    click.option(
        "--candidates",
        type=int,
        default=OPTIONS["candidates"].default,
        show_default=True,
        metavar="N",
        help="Draft candidates per position in streaming mode, 1 to 8; 1 disables branching.",
    ),
    click.option(
        "--head-drafts",
        type=click.Choice(HEAD_DRAFTS),
        default=OPTIONS["head_drafts"].default,
        show_default=True,
        help="Use the last stage's draft head where it pays, as the only drafter, or never.",
    ),
    click.option(
        "--acceptance",
        type=click.Choice(MODES),
        default=OPTIONS["acceptance"].default,
        show_default=True,
        help="Acceptance rule for draft tokens. exact: only the target's own choice; adaptive: also near misses, where they "
        "matter little and there is latency to hide; late: near misses only if the following drafts match; "
        "fixed: any draft within the tolerance, as a baseline. Reasoning stays exact without +reasoning.",
    ),
    click.option(
        "--tolerance",
        type=float,
        default=OPTIONS["tolerance"].default,
        show_default=True,
        metavar="NATS",
        help="Maximum score gap between an accepted draft token and the target's choice. Unused with exact acceptance.",
    ),
]

_ANSWER_OPTIONS = [
    click.option(
        "--lookahead",
        type=int,
        metavar="K",
        help="Draft tokens per frame (blocking), or maximum tokens per frame (streaming). [default: tuned automatically]",
    ),
    click.option(
        "--lanes",
        type=LaneCount(),
        default="auto",
        show_default=True,
        metavar="N|auto",
        help="Maximum number of pipelines that serve one streaming request; auto is 1.",
    ),
    click.option(
        "--standby",
        type=click.IntRange(*OPTIONS["standby"].limits or ()),
        default=OPTIONS["standby"].default,
        show_default=True,
        metavar="N",
        help="Number of standby pipelines kept warm for immediate failover when a stage is lost.",
    ),
    click.option(
        "--drift-budget",
        type=float,
        metavar="NATS",
        help="Maximum total score gap that relaxed acceptance may accumulate in one completion. [default: no limit]",
    ),
    click.option(
        "--latency-factor",
        type=click.FloatRange(0, 1),
        metavar="F",
        help="Fraction of the tolerance that relaxed acceptance applies. [default: from the measured latency; 0 on a LAN]",
    ),
    click.option(
        "--audit",
        type=AuditRate(),
        default="auto",
        show_default=True,
        metavar="auto|off|RATE",
        help="How much other stages verify, if any are available. auto spends 5 % of the work, and in a public swarm checks "
        "each new stage once. A RATE verifies that fraction of the output and a new peer's first 40 tokens, which can double "
        "the work.",
    ),
    with_trust,
    click.option(
        "--memory-of-answers",
        type=click.Choice(["on", "off"]),
        default="on",
        show_default=True,
        help="Whether --drafter recall also drafts from your earlier conversations. They stay in this process.",
    ),
    click.option(
        "--no-keep",
        "--no-prefix-cache",
        is_flag=True,
        help="Disable prefix caching: nodes discard your KV cache when the session ends, and prefill the next prompt in full.",
    ),
    click.option(
        "--max-new-tokens",
        type=TokenCount(),
        metavar="N",
        help=f"Maximum number of tokens to generate. [default: {MAX_NEW_TOKENS}; no limit in a chat]",
    ),
    click.option(
        "--temperature",
        type=float,
        metavar="T",
        help="Sampling temperature; 0 is greedy. [default: the model's, else a reasoning model's published one, else 0]",
    ),
    click.option(
        "--top-p",
        type=float,
        metavar="P",
        help="Sample from the most likely tokens with total probability P; 1 disables it. [default: the model's]",
    ),
    click.option(
        "--top-k",
        type=int,
        metavar="K",
        help="Sample from the K most likely tokens; 0 disables it. [default: the model's]",
    ),
    click.option(
        "--min-p",
        type=float,
        metavar="P",
        help="Sample only tokens at least P times as likely as the top token; 0 disables it. [default: the model's]",
    ),
    click.option(
        "--repetition-penalty",
        type=float,
        metavar="R",
        help="Penalty factor for tokens already in the prompt or completion; 1 disables it. [default: the model's, else 1]",
    ),
    click.option(
        "--frequency-penalty",
        type=float,
        metavar="F",
        help="Subtract F from a token's logit for each time it occurs in the completion.",
    ),
    click.option(
        "--presence-penalty", type=float, metavar="F", help="Subtract F from a token's logit if it occurs in the completion."
    ),
    click.option(
        "--logit-bias",
        type=TokenBias(),
        multiple=True,
        metavar="TOKEN:BIAS",
        help="Add BIAS to the logit of the token with id TOKEN; repeatable.",
    ),
    click.option(
        "--stop", type=UnsplitString(), multiple=True, metavar="TEXT", help="Stop generating when TEXT appears; repeatable."
    ),
    click.option(
        "--seed",
        type=int,
        metavar="S",
        help="Sampling seed. It repeats a text exactly only with fp32 safetensors, or on nodes with the setting "
        "`deterministic`. [default: random, reported]",
    ),
]

_IMAGE_OPTIONS = [
    click.option(
        "--mmproj",
        metavar="FILE|ID|none",
        help="Projector that encodes images: a GGUF file or a Hugging Face id; none disables images. [default: the model's]",
    ),
    click.option(
        "--image-max-tokens",
        type=TokenCount(MIN_IMAGE_TOKENS),
        metavar="N",
        help="Maximum number of tokens per image. More shows finer detail, but takes longer to encode and upload. "
        f"[default: {IMAGE_MAX_TOKENS}, or fewer for very wide models]",
    ),
]


def with_image_options(command: Command) -> Command:
    """Add the options of the commands that take images."""
    for option in reversed(_IMAGE_OPTIONS):
        command = option(command)
    return command


def with_swarm_options(command: Command) -> Command:
    """Add the options that select the swarm and the model."""
    return _with(command, [option for option in _SWARM_OPTIONS if option not in (_DRAFTER, _TIMEOUT)])


def with_generation_options(command: Command) -> Command:
    """Add the options of `generate`, which `chat` and `serve` share."""
    return _with(command, _SWARM_OPTIONS + _MODE_OPTIONS + _ANSWER_OPTIONS)


def with_bench_options(command: Command) -> Command:
    """Add the options of `generate` except those that select a mode, because `bench` runs every mode."""
    return _with(command, _SWARM_OPTIONS + _ANSWER_OPTIONS)


def _with(command: Command, options: Sequence[Callable[[Command], Command]]) -> Command:
    command = with_log_options(with_telemetry(command))
    for option in reversed(options):
        command = option(command)
    return command


def swarm_config(given: Mapping[str, Any]) -> "ClientConfig":
    """Return the configuration that the options of `with_swarm_options` and `--trust` select."""
    from dsd_client.swarm.config import ClientConfig  # `--help` should not wait for its imports.

    given = with_home_swarm(given)
    return ClientConfig(
        given["join"],
        given["model"],
        data_dir=given["data_dir"] or data_dirs.default("client"),
        insecure_loopback=given["insecure_loopback"],
        trust=given.get("trust") or None,
    )


@dataclass(frozen=True, slots=True)
class GenerationOptions:
    """The parsed options shared by `generate`, `chat`, `serve` and `bench`."""

    client: "ClientConfig"
    conversation: Mapping[str, Any]
    """Keyword arguments for opening a conversation, except the sampling parameters."""
    sampling: Mapping[str, Any]
    """The sampling parameters that the user set. The others default to the model's generation settings."""
    limit: int | None
    """The value of `--max-new-tokens`, or None if it was not given."""
    stop: tuple[str, ...]
    reasoning: str | None = None
    """The value of `--reasoning`, which only chats have."""

    @property
    def max_new_tokens(self) -> int:
        return MAX_NEW_TOKENS if self.limit is None else self.limit

    @property
    def data_dir(self) -> Path:
        return Path(self.client.data_dir or data_dirs.default("client"))

    @classmethod
    def parse(cls, given: Mapping[str, Any]) -> "GenerationOptions":
        is_plain = given.get("speculation") == "off" and given["schedule"] == "auto"
        needs_drafter = not is_plain and given.get("head_drafts") != "only"
        client = replace(
            swarm_config(given),
            drafter=given["drafter"] if needs_drafter else "none",
            timeout=given["timeout"],
            audit=given["audit"],
            memory_of_answers=given["memory_of_answers"] == "on",
            keep=not given["no_keep"],
            mmproj=given.get("mmproj"),
            image_max_tokens=given.get("image_max_tokens"),
        )
        return cls(
            client=client,
            conversation={name: given[name] for name in OPTIONS if name in given},
            sampling={name: given[name] for name in _SAMPLING if given[name] not in (None, ())},
            limit=given["max_new_tokens"],
            stop=given["stop"],
            reasoning=given.get("reasoning"),
        )
