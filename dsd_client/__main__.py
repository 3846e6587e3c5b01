"""The `dsd-client` command line. Heavy modules are imported only when a command runs."""

import sys
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from dsd_client.cli.commands.bench_options import with_comparison_options
from dsd_client.cli.commands.home_swarm import with_home_swarm
from dsd_client.cli.commands.options import (
    GenerationOptions,
    swarm_config,
    with_bench_options,
    with_generation_options,
    with_image_options,
    with_reasoning,
    with_swarm_options,
    with_trust,
)
from dsd_client.cli.commands.prompt_text import PromptCommand, prompt_text
from dsd_client.cli.terminal.spinner import SPINNER
from dsd_core.cli.grouped_help import GroupedCommand
from dsd_core.cli.log_options import with_log_options
from dsd_core.cli.option_types import UnsplitString, UserPath
from dsd_core.cli.settings import Program, config
from dsd_core.errors import UsageError

PROGRAM = "dsd-client"
COMPARISONS = ("modes", "adaptive", "papers")
NOT_IN_REPORT = (
    *("prompts", "repeats", "tolerances", "latency_factor", "as_json", "modes", "delays", "nodes"),
    *("rules", "signal", "own_drafter"),
    *("lookahead", "lanes", "standby", "drift_budget", "stop", "logit_bias"),
)
"""The parameters of `bench` that `--report` does not take, so that reports can be compared. As settings they are ignored."""


@click.group(cls=Program, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110})
@click.version_option(package_name="dsd", prog_name=PROGRAM)
def cli() -> None:
    """Run LLM inference on a swarm of nodes that each serve some of the model's layers.

    \b
    Examples:
      dsd-client demo                                       try a local swarm of three nodes
      dsd-client generate --join 127.0.0.1:4100 "Once upon a time"
      dsd-client chat --join 127.0.0.1:4100 --join 127.0.0.1:4101
      dsd-client serve --join 127.0.0.1:4100                OpenAI-compatible API and web UI on 127.0.0.1:4180

    \b
    Exit codes: 0 done, 1 failure, 2 usage, 3 no peers, 4 refused, 5 model not found, 6 timeout, 7 unsupported model,
    8 no such layers, 9 layers not covered, 10 prompt too long, 11 other vocabulary, 12 address in use, 13 peer lost,
    14 protocol error, 15 out of capacity, 16 damaged weights, 17 unsound library, 18 disk full,
    19 hub out of reach, 20 plug-in failed, 130 Ctrl-C, 143 SIGTERM.
    """


cli.command_class = GroupedCommand


class _GenerateCommand(GroupedCommand, PromptCommand):
    """A command with grouped help and a free-text argument."""


@cli.command(cls=_GenerateCommand)
@with_generation_options
@click.option(
    "--logprobs",
    type=int,
    default=0,
    metavar="N",
    help="Report the log-probabilities of the top N tokens at each position, up to 20.",
)
@click.option("--schema", type=UserPath(), metavar="FILE", help="Constrain the output to the JSON schema in FILE.")
@click.option("--json", "form", flag_value="json", help="Print the result as one JSON object.")
@click.option("--json-lines", "form", flag_value="json-lines", help="Print one JSON object per chunk, then the result.")
@click.argument("prompt", required=False)
def generate(prompt: str | None, logprobs: int, schema: Path | None, form: str | None, **given: Any) -> None:
    """Complete PROMPT as raw text, without a chat template.

    Text piped to stdin is prepended to PROMPT, or is the whole prompt if PROMPT is omitted.
    """
    options = GenerationOptions.parse(given)
    text = prompt_text(prompt)
    if not text:
        raise click.UsageError("there is no prompt; pass one as an argument, or pipe it to stdin")
    from dsd_client.cli.commands.generate import generate
    from dsd_core.cli import command

    command.run(generate(options, text, logprobs, form, schema))


@cli.command(cls=_GenerateCommand, common="--system --resume --model --reasoning --temperature --max-new-tokens --trust")
@with_generation_options
@with_image_options
@with_reasoning
@click.option("--system", type=UnsplitString(), metavar="TEXT", help="System prompt of the conversation.")
@click.option("--resume", is_flag=True, help="Resume the latest saved conversation; /history lists the others.")
@click.option(
    "--no-history",
    is_flag=True,
    help="Do not save this conversation, and keep it off the nodes' disks. [default: kept until you delete it]",
)
@click.argument("words", metavar="[QUESTION]", nargs=-1)
def chat(words: tuple[str, ...], system: str | None, resume: bool, no_history: bool, **given: Any) -> None:
    """Chat with the model in the terminal. /help lists the chat commands.

    With a QUESTION, print the answer and exit. Text piped to stdin is prepended to it; - sends only that text.

    Without a QUESTION, each line of a file or pipe on stdin is a turn or a chat command. The exit code is that of the first
    line that fails.
    """
    SPINNER.start()
    click.get_current_context().call_on_close(SPINNER.stop)
    options = GenerationOptions.parse(given)
    question = prompt_text(" ".join(words)) if words else None
    if question is not None and not question.strip():
        raise click.UsageError("the question is empty; write one, or leave it out to chat")
    from dsd_client.cli.commands.chat.command import chat

    options = replace(options, client=replace(options.client, keep_on_disk=not no_history))
    is_model_named = click.get_current_context().get_parameter_source("model") is ParameterSource.COMMANDLINE
    if code := chat(options, system, resume=resume, keeps=not no_history, any_model=not is_model_named, question=question):
        sys.exit(code)  # `dsd chat` would ignore click's own exit.


@cli.command()
@with_bench_options
@click.option(
    "--report",
    is_flag=True,
    help="Time built-in chat prompts for under five minutes, and write dsd-report.md to --out or the current directory. "
    "It describes the hardware, holds no address, key or machine name, and is not sent anywhere. "
    "[default in `dsd bench`, unless you name a comparison or one of its options]",
)
@with_comparison_options
@click.argument("what", type=click.Choice(COMPARISONS), default="modes", metavar="[modes|adaptive|papers]")
def bench(what: str, report: bool, **given: Any) -> None:
    """Benchmark speculation or acceptance modes on your swarm, in interleaved runs on the same prompts.

    \b
    modes      Compare off (a round trip per token), blocking, linear (streaming without branches) and
               streaming. Without --lookahead, the best K for blocking is tuned on up to half of the prompts,
               and the others are measured.
    adaptive   Compare exact, adaptive, late and fixed acceptance at each tolerance. Reports speed, drift in
               nats, and accuracy.
    papers     Fill the tables of the DSI and DSD papers, from off, DSI's schedule, and blocking with exact
               and adaptive acceptance.
    """
    started = time.monotonic()  # On a busy machine, the imports take a good part of a report's time limit.
    from dsd_core.cli import command

    if report:
        _refuse_report_conflicts(what, given["max_new_tokens"])
        from dsd_client.cli.commands.bench_report import bench_report

        given = with_home_swarm(given, before_last_swarm=True)
        command.run(bench_report(GenerationOptions.parse(given), given["out"] or Path(), given["limit"], started))
        return
    _refuse_comparison_conflicts(has_delays=bool(given["delays"]))
    options = GenerationOptions.parse(given)
    from dsd_client.cli.bench.plugins import showing_tracebacks
    from dsd_client.cli.commands.bench import Bench, bench

    with showing_tracebacks():
        command.run(bench(options, Bench.parse(what, given)))


def _refuse_comparison_conflicts(*, has_delays: bool) -> None:
    source = click.get_current_context().get_parameter_source
    if has_delays and source("join") is ParameterSource.COMMANDLINE:
        raise UsageError("--delay starts its own swarm, and cannot be combined with --join", "leave one of them out")
    if not has_delays and source("nodes") is ParameterSource.COMMANDLINE:
        raise UsageError("--nodes is for the swarm that --delay starts", "add --delay, which may be 0")
    if source("drafter") is source("own_drafter") is ParameterSource.COMMANDLINE:
        raise UsageError("--own-drafter cannot be combined with --drafter", "leave one of them out")


def _refuse_report_conflicts(what: str, max_new_tokens: int | None) -> None:
    context = click.get_current_context()
    if what != "modes":
        raise UsageError(f"--report cannot be combined with `bench {what}`", "leave one of them out")
    for option in context.command.params:
        if option.name in NOT_IN_REPORT and context.get_parameter_source(option.name) is ParameterSource.COMMANDLINE:
            raise UsageError(f"--report cannot be combined with {option.opts[0]}", "leave one of them out")
    if max_new_tokens is not None and max_new_tokens < 2:
        raise UsageError(f"--max-new-tokens is {max_new_tokens}", "--report needs at least 2 to measure TPOT")


@cli.command()
@with_generation_options
@with_image_options
@with_reasoning
@click.option(
    "--host",
    default="localhost",
    show_default=True,
    metavar="H",
    help="Address to listen on. Any address other than loopback requires an API key.",
)
@click.option(
    "--port",
    type=click.IntRange(0, 65535),
    default=4180,
    show_default=True,
    metavar="P",
    help="Port to listen on; 0 picks a free one.",
)
@click.option(
    "--api-key",
    envvar="DSD_API_KEY",
    metavar="KEY",
    help="API key that requests must send as a bearer token. [default: $DSD_API_KEY]",
)
@click.option(
    "--api-keys", type=UserPath(), metavar="FILE", help="File of additional API keys, one per line. Keys share no caches."
)
@click.option("--alias", "aliases", multiple=True, metavar="NAME", help="Additional name of the default model; repeatable.")
@click.option(
    "--embedding-model",
    "embedding_models",
    multiple=True,
    metavar="NAME",
    help="Embedding or reranking model to offer, besides the defaults and those already downloaded; repeatable.",
)
@click.option(
    "--cors-origin",
    "cors_origins",
    multiple=True,
    metavar="ORIGIN",
    help="Further origin that may call the APIs, such as https://chat.example.org; * stands for any text; repeatable.",
)
@click.option(
    "--concurrency",
    type=click.IntRange(1),
    default=32,
    show_default=True,
    metavar="N",
    help="Maximum number of completions generated concurrently.",
)
@click.option(
    "--queue",
    type=click.IntRange(0),
    default=1024,
    show_default=True,
    metavar="N",
    help="Maximum number of queued completions; further requests get HTTP 429.",
)
@click.option(
    "--status-page",
    metavar="HOST:PORT",
    help="Show the swarm to anyone there, read-only and without a key; such as 0.0.0.0:4190. Implies --wait.",
)
@click.option("--wait", is_flag=True, help="Listen at once, and answer 503 until the swarm is ready, instead of exiting.")
@click.option("--json", "as_json", is_flag=True, help="Print one line of JSON when ready; with --wait, one for each state.")
def serve(
    host: str,
    port: int,
    api_key: str | None,
    api_keys: Path | None,
    aliases: tuple[str, ...],
    embedding_models: tuple[str, ...],
    cors_origins: tuple[str, ...],
    concurrency: int,
    queue: int,
    status_page: str | None,
    wait: bool,
    as_json: bool,
    **given: Any,
) -> None:
    """Serve an OpenAI-compatible HTTP API and a web UI.

    Without --model, it serves every model of the swarm, and follows a switch. --reasoning and the options shared with
    `generate` set the defaults for requests.
    """
    options = GenerationOptions.parse(given)
    from asyncio import CancelledError

    from dsd_client.cli.commands.serve import serve
    from dsd_client.gateway.config import AdmissionConfig
    from dsd_core.cli import command

    with suppress(CancelledError):  # SIGTERM is the normal way to stop a gateway.
        admission = AdmissionConfig(concurrency, queue)
        controls = click.get_current_context().obj  # set by `dsd up`
        settings = options, host, port, api_key, admission, as_json, api_keys, aliases, cors_origins
        command.run(serve(*settings, wait=wait, controls=controls, embedding_models=embedding_models, status_page=status_page))


@cli.command()
@with_swarm_options
@with_trust
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of a table.")
@click.option("--summary/--details", help="One line per machine, as `dsd status` prints, or also addresses, links and timings.")
def status(as_json: bool, summary: bool, **given: Any) -> None:
    """List the nodes that serve the model, with their latency and load. Exits with 0 if all layers are covered."""
    from dsd_client.cli.commands.status import status
    from dsd_core.cli import command
    from dsd_core.system import data_dirs

    given = with_home_swarm(given)
    directory = given["data_dir"] or data_dirs.default("client")
    options = {"insecure_loopback": given["insecure_loopback"], "trust": given["trust"] or None}
    command.run(status(given["join"], given["model"], directory, as_json=as_json, summary=summary, **options))


@cli.command()
@with_swarm_options
@click.option("--out", type=UserPath(), required=True, metavar="FILE", help="Draft cache file to write.")
@click.option(
    "--minutes",
    type=click.FloatRange(0, min_open=True),
    default=10.0,
    show_default=True,
    metavar="M",
    help="Number of minutes to generate text for.",
)
def remember(out: Path, minutes: float, **given: Any) -> None:
    """Build a draft cache for --drafter recall:FILE by letting the model answer its own prompts."""
    from dsd_client.cli.commands.remember import remember
    from dsd_core.cli import command

    command.run(remember(swarm_config(given), out, minutes))


@cli.command()
@click.option(
    "--delay",
    type=click.FloatRange(0, 1000),
    default=20.0,
    show_default=True,
    metavar="MS",
    help="Emulated one-way latency between the nodes, in milliseconds.",
)
@click.option("--chat/--no-chat", default=True, help="Run a downloaded chat model as well as the embedded toy model.")
@with_log_options
def demo(delay: float, chat: bool) -> None:
    """Start three local nodes, prompt a real model, and compare the speculation modes over emulated links."""
    from dsd_client.cli.commands.demo import demo
    from dsd_core.cli import command

    command.run(demo(delay, chat=chat))


cli.add_command(config)


def main() -> None:
    """Run the `dsd-client` command."""
    from dsd_core.cli import command

    command.main(cli, PROGRAM)


if __name__ == "__main__":
    main()
