"""Whether a node loads a draft head with its span. A named head must work; an automatic one is left out if it does not."""

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import TypeVar

from dsd_core.errors import DsdError, InvalidSpan, InvalidWeights, ModelNotFound, OutOfCapacity, UnsupportedModel
from dsd_core.reporting.memory_advice import more_memory
from dsd_engine.llama_cpp.trials.dry_run import require_loadable_head
from dsd_engine.loader.capabilities import require_reachable_head
from dsd_engine.loader.memory_planning import with_workload
from dsd_engine.loader.shared_models import with_any_head, with_expected_head
from dsd_node.placement.serving_plan import SESSION_POSITIONS, ServingPlan

log = logging.getLogger(__name__)

Result = TypeVar("Result")

AUTO, OFF = "auto", "off"


def planned_for_head(plan: ServingPlan, name: str) -> ServingPlan:
    """Return a plan whose placement leaves memory for the head that --draft-head selects. Runs in a thread.

    After a switch, a named head gives way to the model's own. An unusable head is reported when the last span loads.
    """
    if name == OFF:
        return plan
    for wanted in (None,) if name == AUTO else (name, None):
        try:
            return plan.expecting_head(with_expected_head(plan.source, plan.runtime, wanted, is_patient=True))
        except DsdError as error:
            if wanted is None and isinstance(error, ModelNotFound):
                log.warning("the layers are split without the draft head until this node restarts: %s", error)
    return plan


def load_with_head(
    load: Callable[[ServingPlan, range], Result], plan: ServingPlan, layers: range, name: str, *, is_stored_only: bool = False
) -> Result:
    """Load or download a span and, if it is the model's last, the head that --draft-head selects. Runs in a thread.

    With `is_stored_only`, a stored span does not wait for the download of an automatic head.
    """
    is_named = name not in (AUTO, OFF)
    if name == OFF or layers.stop != plan.all_layers.stop:
        if is_named:
            log.warning("--draft-head is unused here, because only the stage with the model's last layer runs a head")
        return load(plan, layers)
    try:
        # Stored layers do not wait a second time for a hub that has failed while the head was planned.
        is_patient = not is_stored_only and (plan.with_head is not None or not plan.runtime.is_stored(layers))
        if with_head := _with_head(plan, layers, name if is_named else None, is_patient=is_patient):
            if not is_named:
                with_head = _affordable(plan, with_head, layers)
                _require_at_hand(plan, with_head, layers, is_stored_only=is_stored_only, is_patient=is_patient)
            require_loadable_head(with_head.runtime)
            return _load_both(load, with_head, layers)
    except DsdError as error:
        if is_named or isinstance(error, InvalidSpan):
            raise
        log.warning("serving without the draft head: %s", error)
    return load(plan.expecting_head(None) if plan.with_head else plan, layers)


def _load_both(load: Callable[[ServingPlan, range], Result], plan: ServingPlan, layers: range) -> Result:
    """Load a span with its head. llama.cpp's errors blame the model, although the head is the likelier cause."""
    try:
        return load(plan, layers)
    except (InvalidWeights, UnsupportedModel) as error:
        raise type(error)(f"with the draft head, {error.cause}", "choose another head", "pass --draft-head off") from error


def _with_head(plan: ServingPlan, layers: range, name: str | None, *, is_patient: bool) -> ServingPlan | None:
    """Return the plan with the head `name`, or without a name the model's own. Return None if the model has none."""
    runtime = with_any_head(plan.source, plan.runtime, name, is_patient=is_patient)
    if runtime is None:
        return None
    # A head never costs the swarm a layer, but it may take the KV cache of all sessions but one.
    positions = min(plan.source.shape.max_positions, SESSION_POSITIONS)
    missing = runtime.size(positions).span_bytes(layers) - plan.memory
    if missing > 0 and not replace(plan, runtime=runtime).fits(layers):  # It may spill to the host.
        raise OutOfCapacity(f"the draft head needs {missing} more bytes of memory", *_remedies(plan))
    return replace(plan, runtime=runtime)


def _remedies(plan: ServingPlan) -> tuple[str, str]:
    return "serve fewer layers", more_memory(plan.sizing.options.budget)


def _affordable(plan: ServingPlan, with_head: ServingPlan, layers: range) -> ServingPlan:
    """Return `with_head` as placement has planned it. Raises OutOfCapacity if the head costs more than it gains."""
    if not plan.fits(layers):  # The user has named layers that exceed the plan.
        return with_head
    planner = plan.expecting_head(with_head.runtime).stage_planner.head_planner(layers)
    if planner is None:
        raise OutOfCapacity("its memory would cost too much context or speed", *_remedies(plan))
    return replace(with_head, runtime=with_workload(with_head.runtime, planner.workload))


def _require_at_hand(
    plan: ServingPlan, with_head: ServingPlan, layers: range, *, is_stored_only: bool, is_patient: bool
) -> None:
    """Raise ModelNotFound if layers that could be served now would have to wait for a head that cannot be downloaded."""
    if with_head.runtime.is_stored(layers) or not plan.runtime.is_stored(layers):
        return
    if is_stored_only:
        raise ModelNotFound("it is not on the disk, and a switch on request downloads nothing", "restart the node")
    require_reachable_head(with_head.runtime, is_patient=is_patient)
