"""Formats a timed run as Markdown for a GitHub issue. The plot is a Mermaid chart, which GitHub draws from the text."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from statistics import median

from dsd_client.cli.bench import expert_cache
from dsd_client.cli.bench.comparison import Comparison
from dsd_client.cli.bench.modes import OFF, STREAMING
from dsd_client.cli.bench.report import acceptance_rate, format_ms, schedule_line, times
from dsd_client.cli.bench.swarm_facts import CLIENT, LinkFacts, MachineFacts, SwarmFacts, public_drafter_name
from dsd_client.cli.bench.timed_run import Prefill, RunEnding, TimedRun
from dsd_client.processing.results import Stats
from dsd_core.activations.choice import AMPLE_BANDWIDTH
from dsd_core.sizes import format_bytes
from dsd_core.speculation.costs import CostCurve
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_engine.llama_cpp.native.fallback import REMEDY, fallback_cost, is_fallback

UNKNOWN = "unknown"
MAX_TEXT_CHARACTERS = 100
SELF_TEST_ROWS = (1, 4, 8, 16, 32)
SAMPLING_FIELDS = ("top_p", "top_k", "min_p", "repetition_penalty", "frequency_penalty", "presence_penalty")
"""The sampling parameters that are stated unless they are neutral."""
MODES = {
    "off": "no speculation",
    "blocking": "draft, then verify",
    "linear": "streaming without branches",
    "streaming": "the default",
    "head alone": "streaming with only the draft head",
    "no head": "streaming without the draft head",
}
SPEED_HEADER = (
    *("mode", "TTFT (ms)", "TPOT (ms)", "tokens/s", "speedup", "drafts accepted", "schedule"),
    *("same text", "graphs reused"),
)
BRIEF_COLUMNS = 7
ENDINGS = {
    RunEnding.TIME_LIMIT: "The time limit ended the run",
    RunEnding.FAILURE: "A failure ended the run",
    RunEnding.INTERRUPTED: "The run was interrupted",
}


def render(facts: SwarmFacts, run: TimedRun) -> str:
    """Return the whole report."""
    comparison = run.compare(list(run.paired))
    machines = [facts.client, *(stage.machine for stage in facts.stages)]
    blocks = [
        "# DSD benchmark report",
        _summary(facts, run),
        "## Speed",
        _cuts(run),
        *(_speed(run, comparison) if comparison.figures else ["No completion was measured."]),
        _head_step(run),
        _prefill(run.prefill),
        *(["## Expert cache", _expert_caches(run), expert_cache.LEGEND] if run.expert_caches else []),
        "## An agent's turn",
        *_deep_turns(run.deep_turns.timed),
        "## Hardware",
        _table(("machine", "system", "CPU", "max threads", "device", "GPU", "memory"), map(_hardware_row, machines)),
        "The client's memory is its RAM, and its device is the draft model's. A stage's memory is its budget for weights "
        "and KV cache.",
        " ".join(_shared_cores(machine) for machine in machines if machine.shares_cpu_with),
        "## Builds",
        _table(("machine", "DSD", "backend"), map(_build_row, machines)),
        _fallbacks(facts),
        "## Links",
        _table(("link", "RTT (ms)", "bandwidth (Mbit/s)"), map(_link_row, facts.links)),
        "## Stage self-tests",
        "Milliseconds per forward pass, by its number of tokens. A node times these at its start, and corrects them in use.",
        _table(("stage", "layers", *(_count(n, "token") for n in SELF_TEST_ROWS)), _self_test_rows(facts)),
        _plain(facts),
    ]
    return "\n\n".join(filter(None, blocks)) + "\n"


def _summary(facts: SwarmFacts, run: TimedRun) -> str:
    model, neutral = facts.model, SamplingParams()
    timings = [timing for turn in run.turns.values() for mode, timing in turn.items() if mode != OFF.name]
    names = dict.fromkeys(timing.result.stats.drafter for timing in timings)
    drafters = dict.fromkeys(public_drafter_name(name) for name in names if name or len(names) == 1)
    changed = [name for name in SAMPLING_FIELDS if getattr(run.sampling, name) != getattr(neutral, name)]
    sampling = ", ".join(f"{name} {getattr(run.sampling, name):g}" for name in ("temperature", *changed))
    lines = [
        f"Model: {_literal(model.name)}, {_literal(model.weights)} weights, {model.num_layers} layers, "
        f"hidden size {model.hidden_size}, vocabulary {model.vocab_size}",
        f"Drafter: {', '.join(map(_literal, drafters)) or UNKNOWN}",
        f"Draft head: {_literal(model.draft_head) if model.draft_head else 'none'}",
        f"Pipeline: {_count(len(facts.stages), 'stage')}, {model.activations} activations",
        f"Workload: {_count(len(run.topics), 'built-in chat prompt')}, up to {run.max_new_tokens} new tokens each, "
        f"{sampling}, no prefix cache",
    ]
    return "\n".join(f"- {line}" for line in lines)


def _cuts(run: TimedRun) -> str:
    """List how the run fell short of its plan. An error's message may name peers, so only its type is given."""
    paired, notes = run.paired, []
    if run.ending is not RunEnding.COMPLETE:
        missing = ", ".join(topic for topic in run.topics if topic not in paired)
        notes.append(f"{ENDINGS[run.ending]}." + (f" Prompts left out: {missing}." if missing else ""))
    notes += [f"Mode {mode} failed with {type(error).__name__}." for mode, error in run.failures.items()]
    measured = {mode for turn in paired.values() for mode in turn}
    if absent := [mode.name for mode in run.modes if mode.name not in measured]:
        notes.append(f"Modes left out: {', '.join(absent)}.")
    if short := [topic for topic, turn in paired.items() if any(timing.is_cut for timing in turn.values())]:
        notes.append(f"Completions shortened for all modes to save time: {', '.join(short)}.")
    if run.empty_topics:
        notes.append(f"Empty answers, which measure nothing: {', '.join(run.empty_topics)}.")
    if run.has_changed_route:
        notes.append("Some tokens came from another pipeline than the one described below.")
    return "\n".join(["**This run is incomplete.**\n", *(f"- {note}" for note in notes)]) if notes else ""


def render_brief(run: TimedRun) -> str:
    """Return only the main figures, in a table that fits a terminal."""
    comparison = run.compare(list(run.paired))
    rows = [(row[0].partition(" (")[0], *row[1:BRIEF_COLUMNS]) for row in _speed_rows(run, comparison)]
    table = _table(SPEED_HEADER[:BRIEF_COLUMNS], rows) if rows else "No completion was measured."
    schedule = schedule_line(default) if (default := comparison.figures.get(STREAMING.name)) else ""
    return "\n\n".join(filter(None, (_cuts(run), table, schedule, _head_step(run), _prefill(run.prefill), _expert_caches(run))))


def _speed_rows(run: TimedRun, comparison: Comparison) -> list[Sequence[str]]:
    return [
        (
            f"{name} ({MODES[name]})",
            f"{figure.first_token_ms:.0f}",
            format_ms(figure.ms_per_token),
            f"{1e3 / figure.ms_per_token:.1f}" if figure.ms_per_token else "-",
            times(comparison.speedup(name, OFF.name)),
            acceptance_rate(figure),
            figure.schedule_names,
            "yes" if figure.same_text else "no",
            UNKNOWN if (reuse := run.graph_reuse(name)) is None else f"{reuse:.0%}",
        )
        for name, figure in comparison.figures.items()
    ]


def _speed(run: TimedRun, comparison: Comparison) -> list[str]:
    by_prompt = [
        (
            topic,
            str(next(iter(turn.values())).result.stats.prompt_tokens),
            str(min(timing.tokens for timing in turn.values())),
            *(format_ms(figure.ms_per_token) for figure in run.compare([topic]).figures.values()),
        )
        for topic, turn in run.paired.items()
    ]
    return [
        _table(SPEED_HEADER, _speed_rows(run, comparison)),
        "TTFT is the median time to the first token, and TPOT the mean time per later token. "
        "Speedup is against off, with its 95 % interval over the prompts. "
        "Same text compares the output with the first mode's; rounding, which depends on the batch size, can change it. "
        "Graphs reused is the share of the last stage's passes for which llama.cpp built no new graph.",
        _plot(comparison),
        *_schedules(comparison),
        "TPOT in ms by prompt, each run once:",
        _table(("prompt", "prompt tokens", "new tokens", *comparison.figures), by_prompt),
    ]


def _schedules(comparison: Comparison) -> list[str]:
    rows = [
        (name, each.schedule, each.schedule_reason, format_ms(each.predicted_ms_per_token), format_ms(each.ms_per_token))
        for name, each in comparison.figures.items()
        if each.predicted_ms_per_token
    ]
    if not rows:
        return []
    return [
        "The schedule that the client chose for most tokens, and the TPOT that it predicted from the costs that it knew:",
        _table(("mode", "schedule", "reason", "predicted TPOT (ms)", "measured TPOT (ms)"), rows),
    ]


def _prefill(prefill: Prefill | None) -> str:
    if prefill is None:
        return "No long prompt was measured."
    if not prefill.is_finished:
        return f"A prefill of {prefill.tokens} tokens did not finish in {prefill.seconds:.0f} s."
    speed = prefill.tokens / prefill.seconds
    return f"A prefill of {prefill.tokens} tokens took {prefill.seconds:.2f} s: {speed:.0f} tokens/s."


def _head_step(run: TimedRun) -> str:
    """Describe the steps of the draft head at the end of each completion that has used it, or return ""."""
    policies = [timing.result.stats.policy for turn in run.turns.values() for timing in turn.values()]
    by_range = defaultdict[int, list[float]](list)
    for policy in policies:
        if policy.get("head_step_seconds"):
            by_range[int(policy["head_range"])].append(policy["head_step_seconds"])
    steps = []
    for size, seconds in sorted(by_range.items()):
        kept = f"{size:,} tokens of the vocabulary" if size else "the whole vocabulary"
        steps.append(f"{1e3 * median(seconds):.1f} ms for {kept}")
    return f"A step of the draft head takes {', and '.join(steps)}." if steps else ""


def _expert_caches(run: TimedRun) -> str:
    return _table(expert_cache.HEADER, expert_cache.table_rows(run.expert_caches, UNKNOWN)) if run.expert_caches else ""


def _deep_turns(turns: Sequence[Stats]) -> list[str]:
    if not turns:
        return ["No turn was measured: the run ended first, or the context is too short."]
    rows = [
        (
            str(turn.prompt_tokens),
            str(turn.cached_tokens),
            str(turn.new_tokens),
            f"{1e3 * turn.seconds_to_first_token:.0f}",
            format_ms(1e3 * (turn.seconds - turn.seconds_to_first_token) / (turn.new_tokens - 1) if turn.new_tokens > 1 else 0),
        )
        for turn in turns
    ]
    return [
        _table(("prompt tokens", "cached tokens", "new tokens", "TTFT (ms)", "TPOT (ms)"), rows),
        "The next turn of a conversation about code, which grew as far as time and context allowed. It offers a tool, "
        "and samples at temperature 1 and top-p 0.95 in the default mode. TTFT leaves out tokenizing.",
    ]


def _plot(comparison: Comparison) -> str:
    bars = {name: figure.ms_per_token for name, figure in comparison.figures.items() if figure.ms_per_token}
    if not bars:
        return ""
    labels = ", ".join(f'"{name}"' for name in bars)
    lines = [
        "xychart-beta",
        'title "Time per output token (lower is better)"',
        f"x-axis [{labels}]",
        f'y-axis "ms" 0 --> {int(1.1 * max(bars.values())) + 1}',
        f"bar [{', '.join(map(format_ms, bars.values()))}]",
    ]
    return "```mermaid\n" + "\n    ".join(lines) + "\n```"


def _hardware_row(machine: MachineFacts) -> Sequence[str]:
    said = machine.platform
    is_idle_client = machine.label == CLIENT and not said.device
    has_no_gpu = said.device == "cpu" or (machine.memory_bytes and not said.device)  # A record with memory lists any GPU.
    return (
        machine.label,
        _literal(said.system),
        _literal(said.cpu),
        str(said.threads or UNKNOWN),
        "-" if is_idle_client else _literal(said.device),
        "-" if has_no_gpu and not machine.gpu else _literal(machine.gpu),
        format_bytes(machine.memory_bytes) if machine.memory_bytes else UNKNOWN,
    )


def _shared_cores(machine: MachineFacts) -> str:
    other = "the client" if machine.shares_cpu_with == CLIENT else machine.shares_cpu_with
    return f"{machine.label.capitalize()} shares its CPU cores with {other}."


def _build_row(machine: MachineFacts) -> Sequence[str]:
    said = machine.platform
    is_idle_client = machine.label == CLIENT and not said.backend
    return machine.label, _literal(said.dsd_version), "-" if is_idle_client else _literal(said.backend)


def _fallbacks(facts: SwarmFacts) -> str:
    labels = [stage.machine.label for stage in facts.stages if is_fallback(stage.machine.platform.backend)]
    if not labels:
        return ""
    cost = fallback_cost(facts.model.architecture)
    return f"**On the fallback for llama.cpp 1.0: {', '.join(labels)}.** There, {cost}. On such a machine, {REMEDY}."


def _link_row(link: LinkFacts) -> Sequence[str]:
    bandwidth = "-" if CLIENT in link.ends else UNKNOWN  # Only links that carry activations are measured.
    if link.bytes_per_second:
        bandwidth = "over " if link.bytes_per_second >= AMPLE_BANDWIDTH else ""
        bandwidth += f"{min(link.bytes_per_second, AMPLE_BANDWIDTH) * 8 / 1e6:.1f}".removesuffix(".0")
    return (
        " to ".join(link.ends) + (" (behind a relay)" if link.has_relay else ""),
        UNKNOWN if link.round_trip_seconds is None else f"{1e3 * link.round_trip_seconds:.1f}",
        bandwidth,
    )


def _self_test_rows(facts: SwarmFacts) -> list[Sequence[str]]:
    rows = [_cost_row(stage.machine.label, stage.layers, stage.costs) for stage in facts.stages]
    if facts.plain:
        last = facts.stages[-1]
        rows.append(_cost_row(f"plain llama.cpp on {last.machine.label}", last.layers, facts.plain.costs))
    return rows


def _cost_row(label: str, layers: range, costs: CostCurve | None) -> Sequence[str]:
    measured = dict(costs.points) if costs else {}
    missing = "skipped" if measured else UNKNOWN  # A slow node does not time large passes.
    passes = (f"{1e3 * measured[rows]:.1f}" if rows in measured else missing for rows in SELF_TEST_ROWS)
    return label, f"{layers.start}:{layers.stop}", *passes


def _plain(facts: SwarmFacts) -> str:
    if facts.plain is None:
        return "Plain llama.cpp was not timed: the last stage is busy, slow, short of memory, older, or on another backend."
    return (
        "Plain llama.cpp is the same library on the same weights, in a default context without DSD's code. "
        f"With a new graph, its pass of 1 token takes {1e3 * facts.plain.new_graph_seconds:.1f} ms."
    )


def _table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (header, ["---"] * len(header), *rows))


def _literal(text: str) -> str:
    """Put foreign text in a code span, where GitHub obeys no markup, link or mention. What could end the span is dropped."""
    visible = "".join(each if each.isprintable() and each not in "`|\\" else " " for each in text[:MAX_TEXT_CHARACTERS])
    return f"`{' '.join(visible.split())}`" if visible.strip() else UNKNOWN


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"
