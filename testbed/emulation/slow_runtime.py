"""A runtime whose spans compute for real and then sleep, so that one machine can stand for several of any speed."""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, cast
from unittest import mock

from dsd_engine.model.interface import Output, Progress, Runtime, Span, TreeRows
from dsd_node.placement.serving_plan import ServingPlan, plan_serving

EMULATED = "emulated:"
GPU_LAYER_SECONDS = 0.005
"""A faster device says that it is a GPU."""


def device(layer_seconds: float) -> str:
    """Return the `--device` of a node on which a pass takes `layer_seconds` per layer, within `emulated_devices`."""
    return f"{EMULATED}{layer_seconds}"


@contextmanager
def emulated_devices() -> Iterator[None]:
    """Let the nodes of this process use the devices that `device` names."""

    def plan(model: str | None, name: str, *given: Any) -> ServingPlan:
        real = plan_serving(model, "cpu", *given)
        return replace(real, runtime=cast(Runtime, SlowRuntime(real.runtime, float(name.removeprefix(EMULATED)))))

    with mock.patch("dsd_node.model_planner.plan_serving", plan):
        yield


class SlowRuntime:
    def __init__(self, runtime: Runtime, layer_seconds: float) -> None:
        self._runtime = runtime
        self._layer_seconds = layer_seconds

    def __getattr__(self, name: str) -> Any:
        return getattr(self._runtime, name)

    @property
    def gpus(self) -> list[str]:
        return [device(self._layer_seconds)] if self._layer_seconds < GPU_LAYER_SECONDS else []

    def load(self, layers: range, progress: Progress | None = None) -> Span:
        return self._slowed(self._runtime.load(layers, progress))

    def load_blank(self, layers: range) -> Span:
        return self._slowed(self._runtime.load_blank(layers))

    def head_layers(self) -> float:
        return 0.0

    def _slowed(self, span: Span) -> Span:
        compute, seconds = span.compute, self._layer_seconds * len(span.layers)

        def compute_slowly(batch: Sequence[TreeRows]) -> Iterator[Sequence[Output | Exception]]:
            due = time.perf_counter() + seconds
            for outputs in compute(batch):  # Each group is a pass of its own.
                time.sleep(max(0.0, due - time.perf_counter()))
                yield outputs
                due = time.perf_counter() + seconds

        span.compute = compute_slowly  # type: ignore[method-assign]
        return span
