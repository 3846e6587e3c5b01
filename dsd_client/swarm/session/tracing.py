"""OpenTelemetry tracing: one span per request, with a child per round. Spans hold counts and addresses, never text.

Nothing is imported or measured unless OpenTelemetry has been configured, by the application or, for DSD's commands, through
OTEL_* variables (telemetry.py).
"""

import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from dsd_client.processing.results import Result
from dsd_core.speculation.events import FinishReason, VerdictsArrived
from dsd_core.speculation.frames import Frame
from dsd_core.speculation.ids import ROOT, LaneId, TreeTokenId

if TYPE_CHECKING:
    from opentelemetry.trace import Span, Tracer

NAME = "dsd"
COUNTS = ("drafted", "accepted", "relaxed", "recovered", "bonus", "frames", "wasted", "near_ties", "reroutes", "lanes")
"""The fields of `Stats` exported as `dsd.*` attributes. Token usage has standard OpenTelemetry names."""


@dataclass(frozen=True, slots=True)
class Traced:
    """The trace attributes shared by all requests of a conversation."""

    model: str
    mode: str
    """The speculative decoding mode: "off", "blocking" or "streaming"."""


@dataclass(slots=True, eq=False)
class _Round:
    """The trace span of a frame that is waiting for its verdicts."""

    span: "Span"
    keys: list[tuple[LaneId, TreeTokenId]]


@dataclass(slots=True)
class RequestTrace:
    """The trace spans of one request. Report each frame and its verdicts, then call `end`."""

    tracer: "Tracer"
    span: "Span"
    _waiting: dict[tuple[LaneId, TreeTokenId], _Round] = field(default_factory=dict)
    """The rounds by the rows that await verdicts. A lane's run is listed under the root."""

    def sent(self, lane: LaneId, frame: Frame, route: Sequence[str]) -> None:
        """Start a round's span if the frame requests verdicts. A run of a node that decodes ahead is one more round."""
        keys = [(lane, node.id) for node in frame.nodes if node.wants_verdict]
        if keys:
            attributes: dict[str, Any] = {"dsd.lane": lane, "dsd.nodes": len(frame.nodes), "dsd.route": list(route)}
            begun = _Round(self.tracer.start_span("dsd.round", _child_context(self.span), attributes=attributes), keys)
            self._waiting.update(dict.fromkeys(keys, begun))
        if keys and frame.grant:
            if earlier := self._waiting.get((lane, ROOT)):
                self._end(earlier, "unneeded")
            attributes = {"dsd.lane": lane, "dsd.decodes_ahead": True, "dsd.route": list(route)}
            span = self.tracer.start_span("dsd.round", _child_context(self.span), attributes=attributes)
            self._waiting[lane, ROOT] = _Round(span, [(lane, ROOT)])

    def answered(self, event: VerdictsArrived) -> None:
        """End the rounds that these verdicts belong to. A stage answers a frame in one message, omitting pruned tokens."""
        if event.run and event.run.is_last and (run := self._waiting.get((event.lane, ROOT))):
            run.span.set_attribute("dsd.verdicts", event.run.offset + len(event.verdicts))
            self._end(run, "answered")
        for verdict in event.verdicts:
            if found := self._waiting.get((event.lane, verdict.node)):
                found.span.set_attribute("dsd.verdicts", len(event.verdicts))
                found.span.set_attribute("dsd.compute_seconds", event.time.total)
                found.span.set_attribute("dsd.slowest_stage_seconds", event.time.slowest)
                self._end(found, "answered")

    def lost(self, lane: LaneId) -> None:
        """End the pending rounds of a closed lane with the outcome "lost"."""
        for begun in {id(begun): begun for key, begun in self._waiting.items() if key[0] == lane}.values():
            self._end(begun, "lost")

    def end(self, result: Result, route: Sequence[str], error: BaseException | None) -> None:
        """End the request's span and its pending rounds. Record an error's type, but never its message."""
        while self._waiting:
            self._end(next(iter(self._waiting.values())), "unneeded")
        self.span.set_attributes(_stats_attributes(result) | {"dsd.route": list(route)})
        outcome = "error" if error is not None else result.finish_reason.value
        self.span.set_attribute("dsd.outcome", outcome)
        if error is not None:
            from opentelemetry.trace import StatusCode

            self.span.set_attribute("error.type", type(error).__name__)
            self.span.set_status(StatusCode.ERROR)
        elif result.finish_reason is not FinishReason.CANCELLED:
            self.span.set_attribute("gen_ai.response.finish_reasons", [outcome])
        self.span.end()

    def _end(self, begun: _Round, outcome: str) -> None:
        for key in begun.keys:
            self._waiting.pop(key, None)
        begun.span.set_attribute("dsd.outcome", outcome)
        begun.span.end()


def begin(traced: Traced, max_new_tokens: int) -> RequestTrace | None:
    """Start the trace of a request, or return None if it would not be recorded."""
    # If OpenTelemetry is configured, it is already imported. Importing it here would slow down every command.
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None:
        return None
    tracer: Tracer = trace.get_tracer(NAME)
    attributes: dict[str, Any] = {
        "gen_ai.operation.name": "text_completion",
        "gen_ai.request.model": traced.model,
        "gen_ai.request.max_tokens": max_new_tokens,
        "dsd.mode": traced.mode,
    }
    span = tracer.start_span("dsd.request", attributes=attributes)
    return RequestTrace(tracer, span) if span.is_recording() else None


def _child_context(span: "Span") -> Any:
    from opentelemetry.trace import set_span_in_context

    return set_span_in_context(span)


def _stats_attributes(result: Result) -> dict[str, Any]:
    stats = result.stats
    return {
        "gen_ai.usage.input_tokens": stats.prompt_tokens,
        "gen_ai.usage.output_tokens": stats.new_tokens,
        "dsd.acceptance_mode": stats.acceptance_mode,
        "dsd.seconds_to_first_token": stats.seconds_to_first_token,
        **{f"dsd.{name}": getattr(stats, name) for name in COUNTS},
    }
