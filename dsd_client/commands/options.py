"""Options that several commands share, and what they say together."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

import click

from dsd_client.conversation_options import MAX_NEW_TOKENS, OPTIONS, SPECULATIONS, TIMEOUT_SECONDS
from dsd_client.telemetry import with_telemetry
from dsd_core import data_dirs
from dsd_core.decoding.choice.acceptance import MODES
from dsd_core.log_options import with_log_options
from dsd_core.option_types import MODEL_NAME, MODEL_NAMES, UserPath, WholeText

Command = TypeVar("Command", bound=Callable[..., Any])

_CLIENT = ("join", "model", "drafter", "timeout", "insecure_loopback", "audit")
_SAMPLING = (
    *("temperature", "top_p", "top_k", "min_p"),
    *("repetition_penalty", "frequency_penalty", "presence_penalty", "logit_bias", "seed"),
)


class AuditShare(click.ParamType[float | None]):
    """A share of blocks; `off` is None."""

    name = "share"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float | None:
        return None if value in (None, "off") else click.FloatRange(0, 1, min_open=True).convert(value, param, ctx)


class LaneCount(click.ParamType[int | None]):
    """A number of lanes; `auto`, which is None, leaves it to the client."""

    name = "lanes"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int | None:
        return None if value in (None, "auto") else click.IntRange(min=1).convert(value, param, ctx)


class Tolerances(click.ParamType[tuple[float, ...]]):
    """Numbers between commas."""

    name = "tolerances"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[float, ...]:
        return tuple(click.FloatRange(0).convert(part, param, ctx) for part in value.split(","))


class TokenBias(click.ParamType[tuple[int, float]]):
    """A token's number, and what is added to its logit."""

    name = "bias"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[int, float]:
        if isinstance(value, tuple):
            return value
        token, separator, bias = value.partition(":")
        if not (separator and token.isdecimal()):
            self.fail(f"{value!r} is no TOKEN:BIAS, such as 1234:-5", param, ctx)
        return int(token), click.FLOAT.convert(bias, param, ctx)


_DRAFTER = click.option(
    "--drafter",
    metavar=f"auto|{MODEL_NAME}|recall[:FILE]|ngram|swarm|none",
    help="What proposes tokens. auto: download the swarm's recommended draft model, or the target's small sibling. "
    "recall: the target's earlier predictions and your earlier texts, starting from a FILE of `remember`. "
    "[default: auto if that model is cached, else recall]",
)
_TIMEOUT = click.option(
    "--timeout",
    type=float,
    default=TIMEOUT_SECONDS,
    show_default=True,
    metavar="SECONDS",
    help="Longest round, and longest search for other stages when some are lost.",
)
_SWARM_OPTIONS = [
    click.option("--join", multiple=True, metavar="ADDRESS|TOKEN", help="A node; it knows the others. [default: as last time]"),
    click.option("--model", metavar=MODEL_NAME, help=f"The target. {MODEL_NAMES} [default: the swarm's]"),
    _DRAFTER,
    click.option(
        "--data-dir", type=UserPath(), metavar="DIR", help="Where your key is kept, and whom you met. [default: the user's own]"
    ),
    click.option("--insecure-loopback", is_flag=True, help="No TLS; for nodes of this machine that were started so."),
    _TIMEOUT,
]

_MODE_OPTIONS = [
    click.option(
        "--speculation",
        type=click.Choice(SPECULATIONS),
        default=OPTIONS["speculation"].default,
        show_default=True,
        help="off: a token a traversal; blocking: draft, verify, repeat; streaming: draft on while the stages verify.",
    ),
    click.option(
        "--candidates",
        type=int,
        default=OPTIONS["candidates"].default,
        show_default=True,
        metavar="N",
        help="Candidates that streaming drafts for each position, 1 to 8; 1 makes no branches.",
    ),
    click.option(
        "--acceptance",
        type=click.Choice(MODES),
        default=OPTIONS["acceptance"].default,
        show_default=True,
        help="adaptive: a draft that the target did not choose may stand where it matters little and latency is to be hidden; "
        "late: only if the drafts after it match; fixed: whatever it is, for comparison.",
    ),
    click.option(
        "--tolerance",
        type=float,
        default=OPTIONS["tolerance"].default,
        show_default=True,
        metavar="NATS",
        help="What such a draft may give away at most.",
    ),
]

_ANSWER_OPTIONS = [
    click.option(
        "--lookahead",
        type=int,
        metavar="K",
        help="Blocking: drafts of a frame; streaming: its most tokens. [default: as many as pay]",
    ),
    click.option(
        "--lanes",
        type=LaneCount(),
        default="auto",
        show_default=True,
        metavar="N|auto",
        help="Chains of stages that may serve at once.",
    ),
    click.option(
        "--standby",
        type=click.IntRange(*OPTIONS["standby"].limits or ()),
        default=OPTIONS["standby"].default,
        show_default=True,
        metavar="N",
        help="1 keeps a second chain warm, to go on at once when a stage is lost.",
    ),
    click.option("--drift-budget", type=float, metavar="NATS", help="What an answer may give away in all. [default: no limit]"),
    click.option(
        "--audit",
        type=AuditShare(),
        default="0.05",
        show_default=True,
        metavar="off|RATE",
        help="Share of an answer that other stages check, where there are some; of a new peer's, all of the first 40 tokens.",
    ),
    click.option(
        "--memory-of-answers",
        type=click.Choice(["on", "off"]),
        default="on",
        show_default=True,
        help="Whether --drafter recall drafts from your earlier conversations too. They stay in this process.",
    ),
    click.option("--no-keep", is_flag=True, help="Nodes forget your text once it is answered, and read all of the next turn."),
    click.option(
        "--max-new-tokens",
        type=int,
        metavar="N",
        help=f"Of an answer. [default: {MAX_NEW_TOKENS}; in a chat no limit]",
    ),
    click.option("--temperature", type=float, metavar="T", help="0 is greedy. [default: the model's own settings, else 0]"),
    click.option("--top-p", type=float, metavar="P"),
    click.option("--top-k", type=int, metavar="K"),
    click.option("--min-p", type=float, metavar="P", help="Only tokens at least P times as likely as the best."),
    click.option("--repetition-penalty", type=float, metavar="R"),
    click.option("--frequency-penalty", type=float, metavar="F", help="For each time that the answer has the token."),
    click.option("--presence-penalty", type=float, metavar="F", help="Once, if the answer has the token."),
    click.option(
        "--logit-bias", type=TokenBias(), multiple=True, metavar="TOKEN:BIAS", help="More or less of a token; repeatable."
    ),
    click.option(
        "--stop", type=WholeText(), multiple=True, metavar="TEXT", help="Ends the answer where it appears; repeatable."
    ),
    click.option("--seed", type=int, metavar="S", help="The same seed gives the same text. [default: a fresh one, reported]"),
]


def with_swarm_options(command: Command) -> Command:
    """Those that say where the swarm is, and what it is asked for."""
    return _with(command, [option for option in _SWARM_OPTIONS if option not in (_DRAFTER, _TIMEOUT)])


def with_answer_options(command: Command) -> Command:
    """Add the options of `generate`, which `chat` and `serve` share."""
    return _with(command, _SWARM_OPTIONS + _MODE_OPTIONS + _ANSWER_OPTIONS)


def with_bench_options(command: Command) -> Command:
    """Those of `generate` but for the mode: `bench` runs all of them."""
    return _with(command, _SWARM_OPTIONS + _ANSWER_OPTIONS)


def _with(command: Command, options: Sequence[Callable[[Command], Command]]) -> Command:
    command = with_log_options(with_telemetry(command))
    for option in reversed(options):
        command = option(command)
    return command


@dataclass(frozen=True, slots=True)
class AnswerOptions:
    """What the shared options say."""

    client: Mapping[str, Any]
    """What a client is made with."""
    conversation: Mapping[str, Any]
    """What a conversation is opened with, but for the sampling parameters ..."""
    sampling: Mapping[str, Any]
    """... of which these were given; the others are the model's own."""
    limit: int | None
    """The most tokens of an answer, where somebody says it."""
    stop: tuple[str, ...]

    @property
    def max_new_tokens(self) -> int:
        return MAX_NEW_TOKENS if self.limit is None else self.limit

    @classmethod
    def parse(cls, given: Mapping[str, Any]) -> "AnswerOptions":
        client = {name: given[name] for name in _CLIENT}
        client["memory_of_answers"] = given["memory_of_answers"] == "on"
        client["keep"] = not given["no_keep"]
        client["data_dir"] = given["data_dir"] or data_dirs.default("client")
        if given.get("speculation") == "off":
            client["drafter"] = "none"  # Plain decoding needs no drafter, so none is loaded.
        return cls(
            client=client,
            conversation={name: given[name] for name in OPTIONS if name in given},
            sampling={name: given[name] for name in _SAMPLING if given[name] not in (None, ())},
            limit=given["max_new_tokens"],
            stop=given["stop"],
        )
