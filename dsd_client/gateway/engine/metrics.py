"""The gateway's Prometheus metrics: counts and latencies, never prompt or completion text."""

import asyncio
from collections import deque
from collections.abc import Sequence

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest

from dsd_client.gateway.engine.admission import Admission
from dsd_client.gateway.protocol.events import ChunkEvent, CompletionEvent, Finished
from dsd_client.processing.results import Result, Stats
from dsd_core.prefix_cache.misses import MissReason
from dsd_core.speculation.events import Origin

SECONDS = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0)
"""Upper bounds of the histograms' buckets, in seconds."""
RECENT_COMPLETIONS = 16
RECENT_SECONDS = 10.0
"""Length of the sliding window over which total throughput is measured, in seconds."""


class Metrics:
    """The Prometheus metrics of one gateway, in a separate registry."""

    def __init__(self, admission: Admission) -> None:
        self._registry = registry = CollectorRegistry()
        self.requests = Counter("dsd_gateway_requests", "Requests, by path and status.", ["path", "status"], registry=registry)
        self._answers = Counter("dsd_gateway_answers", "Finished completions.", ["reason"], registry=registry)
        self._prompt = Counter("dsd_gateway_prompt_tokens", "Prompt tokens received.", registry=registry)
        self._misses = Counter("dsd_gateway_cache_misses", "Prefix cache misses, by reason.", ["reason"], registry=registry)
        self._new = Counter("dsd_gateway_new_tokens", "Generated tokens, by origin.", ["origin"], registry=registry)
        self._drafted = Counter("dsd_gateway_drafted_tokens", "Tokens that were drafted.", registry=registry)
        self._bytes = Counter("dsd_gateway_swarm_bytes", "Bytes to and from the stages.", ["direction"], registry=registry)
        self._first = Histogram(
            "dsd_gateway_seconds_to_first_token", "Time to first token (TTFT).", buckets=SECONDS, registry=registry
        )
        self._seconds = Histogram("dsd_gateway_answer_seconds", "From first to last token.", buckets=SECONDS, registry=registry)
        running = Gauge("dsd_gateway_running_answers", "Completions being generated.", registry=registry)
        running.set_function(lambda: admission.running)
        waiting = Gauge("dsd_gateway_waiting_answers", "Completions waiting in the queue.", registry=registry)
        waiting.set_function(lambda: admission.waiting)
        for origin in Origin:
            self._new.labels(origin.value)
        for reason in MissReason:
            self._misses.labels(reason.value)
        self.recent: deque[Stats] = deque(maxlen=RECENT_COMPLETIONS)
        """The statistics of the latest completions."""
        self._chunks: deque[tuple[float, int]] = deque()
        """The arrival time and token count of each chunk within the throughput window."""

    def exposition(self) -> bytes:
        """Return all metrics in the Prometheus text format."""
        return generate_latest(self._registry)

    @property
    def last_token_at(self) -> float | None:
        """Event loop time of the latest token, or None if there was none in the last `RECENT_SECONDS`."""
        self._drop_expired()
        return self._chunks[-1][0] if self._chunks else None

    @property
    def tokens_per_second(self) -> float:
        """Total throughput of all completions over the last `RECENT_SECONDS`, in tokens per second."""
        self._drop_expired()
        return sum(tokens for _, tokens in self._chunks) / RECENT_SECONDS

    def request(self, asked_at: float) -> "RequestMeter":
        return RequestMeter(self, asked_at)

    def record_tokens(self, tokens: int) -> None:
        self._drop_expired()
        self._chunks.append((_now(), tokens))

    def first_token(self, seconds: float) -> None:
        self._first.observe(seconds)

    def finished(self, result: Result) -> None:
        stats = result.stats
        self.recent.append(stats)
        self._answers.labels(result.finish_reason.value).inc()
        self._prompt.inc(stats.prompt_tokens)
        if stats.cache_miss:
            self._misses.labels(stats.cache_miss).inc()
        self._drafted.inc(stats.drafted)
        self._bytes.labels("sent").inc(stats.bytes_sent)
        self._bytes.labels("received").inc(stats.bytes_received)
        self._seconds.observe(stats.seconds - stats.seconds_to_first_token)
        for token in result.tokens:
            self._new.labels(token.origin.value).inc()

    def _drop_expired(self) -> None:
        while self._chunks and self._chunks[0][0] < _now() - RECENT_SECONDS:
            self._chunks.popleft()


class RequestMeter:
    """Records the TTFT and token counts of one request from its events."""

    def __init__(self, metrics: Metrics, asked_at: float) -> None:
        self._metrics = metrics
        self._asked_at = asked_at
        self._begun = False

    def on_event(self, event: CompletionEvent) -> None:
        match event:
            case ChunkEvent():
                self._on_tokens(event.chunk.tokens)
            case Finished():
                self._metrics.finished(event.result)

    def _on_tokens(self, tokens: Sequence[object]) -> None:
        if not self._begun and tokens:
            self._begun = True
            self._metrics.first_token(_now() - self._asked_at)
        self._metrics.record_tokens(len(tokens))


def _now() -> float:
    return asyncio.get_running_loop().time()
