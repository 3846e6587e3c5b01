"""A node's choice of a model and its layers at a start, and its new plans for a switch or for other settings."""

import asyncio
import logging
from collections.abc import Sequence
from dataclasses import replace

from dsd_core.errors import DsdError, InvalidSpan, NoPeers
from dsd_core.membership.orders import OrderedModel
from dsd_core.membership.record import PeerRecord, Role
from dsd_core.model_settings import split_name
from dsd_core.planning.memory.expert_cache import NEEDS_CUDA
from dsd_core.planning.needs import SwarmModel
from dsd_core.wire.hidden import DType
from dsd_engine.chat.template import NO_TEMPLATE
from dsd_engine.llama_cpp.trials.dry_run import require_loadable
from dsd_engine.loader.capabilities import compute_dtype, gguf_architecture
from dsd_engine.loader.model_files import lacks_template
from dsd_engine.model.expert_cache import WITHOUT_CACHE
from dsd_engine.model.interface import Model
from dsd_engine.weights.hub.names import announced_name
from dsd_node.draft_head import planned_for_head
from dsd_node.llama_setup.build_status import warn_about_gpu
from dsd_node.node_config import NodeConfig, parse_layers
from dsd_node.node_status import NodeStatus
from dsd_node.outdated_options import require_current_options
from dsd_node.placement.current_model import CurrentModel
from dsd_node.placement.drafter_choice import choose_drafter, find_target, require_same_tokens
from dsd_node.placement.second_model import with_second_model
from dsd_node.placement.serving_plan import PeerSource, ServingPlan, plan_serving
from dsd_node.presence import Presence
from dsd_node.serving_history import read_pin, write_pin

log = logging.getLogger(__name__)


class ModelPlanner:
    """Plans the models that a node serves between two pauses. `config` has the settings with which it starts."""

    def __init__(self, config: NodeConfig, presence: Presence, status: NodeStatus, *, is_private: bool) -> None:
        self._config = config
        self._presence = presence
        self._status = status
        self._is_private = is_private

    async def choose(self) -> tuple[ServingPlan, range]:
        """Return the model and layers to serve: as configured, or else as the swarm needs them."""
        config = self._config
        model, records = await self._presence.choose_model()
        if config.role is Role.TARGET:
            try:
                return await self._claim(model, records)
            except DsdError as error:
                if not self._presence.stays_behind(model, error):
                    raise
            return await self.choose()
        plan = await asyncio.to_thread(self._drafter_plan, records)
        if config.layers is not None and parse_layers(config.layers) != plan.all_layers:
            raise InvalidSpan(f"a drafter holds a whole model, and {config.layers} is a part of one", "leave --layers out")
        self._presence.claim_drafter(plan)
        return plan, plan.all_layers

    async def _claim(self, model: str | OrderedModel | None, records: list[PeerRecord]) -> tuple[ServingPlan, range]:
        plan = await asyncio.to_thread(self._first_plan, model, records)
        if self._presence.has_served_before:
            await asyncio.to_thread(require_current_options, self._config, plan, has_loaded=self._status.has_loaded)
        return await self._presence.claim_layers(plan, records)

    def _first_plan(self, model: str | OrderedModel | None, records: list[PeerRecord]) -> ServingPlan:
        """Plan the model that the node starts with, and pin its revision. Runs in a thread."""
        config = self._config.for_planning(is_private=self._is_private)
        plan = with_second_model(_plan(config, model, records, self._presence.sharing))
        write_pin(config.data_dir, plan.source.name, plan.source.revision)
        self._presence.offer_weights(plan)
        warn_about_gpu(config.device, plan.runtime.device, is_gguf=gguf_architecture(plan.source) is not None)
        return plan

    def _drafter_plan(self, records: list[PeerRecord]) -> ServingPlan:
        """Plan the named draft model, or else one for the swarm's model. Runs in a thread."""
        named = self._config.model
        target = find_target(records, self._presence.sharing, is_required=not named)
        if not (target or named) and self._presence.has_seeds:
            raise NoPeers("no node of the swarm serves a model to draft for", "start one", "name a draft model with --model")
        plan = self._first_plan(named or choose_drafter(target, records), [])
        if target and named:
            require_same_tokens(plan.source, target)
        self._status.drafts_for = target.shape if target else None
        return plan

    def plan_switch(self, current: CurrentModel, model: str | OrderedModel) -> ServingPlan:
        """Plan another model for the memory that the present one will free. Runs in a thread."""
        config = current.config.for_planning(is_private=self._is_private)
        plan = _plan(config, model, (), self._presence.sharing)
        return with_second_model(plan.with_memory_of(current.measured))

    def replan(self, current: CurrentModel, config: NodeConfig) -> ServingPlan:
        """Plan the current model with other settings. Runs in a thread."""
        old = current.plan
        config = replace(config.for_planning(is_private=self._is_private), dtype=compute_dtype(old.runtime).value)
        plan = _plan(config, old.source.name, (), _SameModel(old.source), old.runtime.dtype)
        plan = with_second_model(plan.with_memory_of(current.measured))
        return replace(plan, speed=old.speed, banned=old.banned, is_public=old.is_public)


class _SameModel:
    """A `PeerSource` that finds the model which is open already. Its name may mean newer weights by now."""

    def __init__(self, source: Model) -> None:
        self._source = source

    def find(self, name: str | None, records: Sequence[PeerRecord], last_commit: str = "") -> Model:
        return self._source

    def find_served(self, wanted: SwarmModel, root: str = "") -> Model:
        return self._source


def _plan(
    config: NodeConfig,
    model: str | OrderedModel | None,
    records: Sequence[PeerRecord],
    peers: PeerSource | None,
    states: DType | None = None,
) -> ServingPlan:
    """Find the model at the ordered, the swarm's or the pinned revision, and plan it. Runs in a thread."""
    pin, sizing = "", config.sizing
    if isinstance(model, str):
        name, settings = split_name(model)
        model, pin = f"{announced_name(name)}{settings}", read_pin(config.data_dir, announced_name(name))
    if config.deterministic:  # which implies --swa-full
        sizing = replace(sizing, options=replace(sizing.options, swa_full=True))
    if config.data_dir and config.json and config.wait:  # Only then does a gateway learn of its drafter from this node.
        sizing = replace(sizing, options=replace(sizing.options, drafter_loan=config.data_dir.absolute() / "drafter"))
    plan = plan_serving(model, config.device, config.dtype, config.memory, records, pin, sizing, peers, states)
    require_loadable(plan.source, sizing.options)
    if config.role is Role.TARGET:
        warn_about_model(plan.source, config)
        plan = planned_for_head(plan, config.draft_head)
    is_deterministic = config.deterministic and config.role is Role.TARGET
    return replace(plan, runtime=plan.runtime.deterministic()) if is_deterministic else plan


def warn_about_model(model: Model, config: NodeConfig) -> None:
    """Warn of a missing chat template, and of options that the model cannot follow. It reads only files that are here."""
    if lacks_template(model):
        log.warning(NO_TEMPLATE, model.name)
    if config.sizing.options.expert_cache_bytes and gguf_architecture(model) is None:
        log.warning(WITHOUT_CACHE, NEEDS_CUDA)
    wanted, limit = config.sizing.context_length, model.shape.max_positions
    if wanted and wanted > limit:
        cause = f"--context-length {wanted} exceeds the {limit} tokens of {model.name}, which remain the limit"
        log.warning("%s; --yarn FACTOR lengthens the context of most models", cause)
