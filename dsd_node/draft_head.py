"""Whether a node loads a draft head with its span. A named head must work; an automatic one is left out if it does not."""

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import TypeVar

from dsd_core.backends.llama_cpp.planning.dry_run import require_loadable_head
from dsd_core.backends.shared_models import with_any_head
from dsd_core.errors import DsdError, InvalidSpan, InvalidWeights, OutOfCapacity, UnsupportedModel
from dsd_node.placement.serving_plan import SESSION_POSITIONS, ServingPlan

log = logging.getLogger(__name__)

Result = TypeVar("Result")

AUTO, OFF = "auto", "off"


def load_with_head(load: Callable[[ServingPlan, range], Result], plan: ServingPlan, layers: range, name: str) -> Result:
    """Load or download a span and, if it is the model's last, the head that --draft-head selects. Runs in a thread."""
    is_named = name not in (AUTO, OFF)
    if name == OFF or layers.stop != plan.all_layers.stop:
        if is_named:
            log.warning("--draft-head is unused here, because only the stage with the model's last layer runs a head")
        return load(plan, layers)
    try:
        if with_head := _with_head(plan, layers, name if is_named else None):
            return _load_both(load, with_head, layers)
    except DsdError as error:
        if is_named or isinstance(error, InvalidSpan):
            raise
        log.warning("serving without the draft head: %s", error)
    return load(plan, layers)


def _load_both(load: Callable[[ServingPlan, range], Result], plan: ServingPlan, layers: range) -> Result:
    """Load a span with its head. llama.cpp's errors blame the model, although the head is the likelier cause."""
    try:
        return load(plan, layers)
    except (InvalidWeights, UnsupportedModel) as error:
        raise type(error)(f"with the draft head, {error.cause}", "choose another head", "pass --draft-head off") from error


def _with_head(plan: ServingPlan, layers: range, name: str | None) -> ServingPlan | None:
    """Return the plan with the head `name`, or without a name the model's own. Return None if the model has none."""
    runtime = with_any_head(plan.source, plan.runtime, name)
    if runtime is None:
        return None
    # Placement ignores heads, so that one never costs the swarm a layer. A head may take the KV cache of all sessions but one.
    positions = min(plan.source.shape.max_positions, SESSION_POSITIONS)
    missing = runtime.size(positions).span_bytes(layers) - plan.memory
    if missing > 0 and not replace(plan, runtime=runtime).fits(layers):  # It may spill to the host.
        raise OutOfCapacity(f"the draft head needs {missing} more bytes of memory", "serve fewer layers", "raise --memory")
    require_loadable_head(runtime)
    return replace(plan, runtime=runtime)
