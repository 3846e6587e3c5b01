"""Modules and arguments by the names that they had in the first release, so that programs written for it go on."""

import sys
from collections.abc import Callable, Sequence
from functools import wraps
from importlib import import_module
from importlib.abc import InspectLoader, Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Any, Final, TypeVar, cast

Function = TypeVar("Function", bound=Callable[..., Any])

MODULES: Final = {
    "dsd_client.bench.paired_loss": "dsd_client.bench.acceptance_report",
    "dsd_client.bench.prompt_file": "dsd_client.bench.questions",
    "dsd_client.chat.markdown_blocks": "dsd_client.chat.screen",
    "dsd_client.peers.survey": "dsd_client.peers.peer_view",
    "dsd_core.cleanup": "dsd_core.tasks",
    "dsd_core.decoding.chains": "dsd_core.chains",
    "dsd_core.decoding.chains.flow": "dsd_core.chains.flow",
    "dsd_core.decoding.chains.placement": "dsd_core.chains.placement",
    "dsd_core.decoding.chains.round_trips": "dsd_core.chains.round_trips",
    "dsd_core.decoding.chains.routing": "dsd_core.chains.routing",
    "dsd_core.decoding.drafting.hit_rates": "dsd_core.decoding.drafting.belief",
    "dsd_core.decoding.drafting.ngram": "dsd_core.decoding.drafting.guessers",
    "dsd_core.decoding.lookahead.pace": "dsd_core.decoding.lookahead.in_flight",
    "dsd_core.decoding.lookahead.prospects": "dsd_core.decoding.lookahead.draft_queue",
    "dsd_core.decoding.lookahead.sharing": "dsd_core.decoding.lookahead.contention",
    "dsd_core.decoding.lookahead.traffic": "dsd_core.decoding.lookahead.in_flight",
    "dsd_core.embedded.continuations": "dsd_training.continuations",
    "dsd_core.embedded.corpus": "dsd_training.corpus",
    "dsd_core.embedded.curriculum": "dsd_training.curriculum",
    "dsd_core.embedded.evaluate": "dsd_training.evaluate",
    "dsd_core.embedded.figures": "dsd_training.figures",
    "dsd_core.embedded.learner": "dsd_training.learner",
    "dsd_core.embedded.losses": "dsd_training.losses",
    "dsd_core.embedded.muon": "dsd_training.muon",
    "dsd_core.embedded.packing": "dsd_training.packing",
    "dsd_core.embedded.shapes": "dsd_training.shapes",
    "dsd_core.embedded.train": "dsd_training.train",
    "dsd_core.embedded.vocabulary": "dsd_training.vocabulary",
    "dsd_core.membership.needs": "dsd_core.chains.needs",
    "dsd_core.membership.ways": "dsd_core.chains.ways",
    "dsd_core.model.asked_rows": "dsd_core.model.shortcuts",
    "dsd_core.model.norm": "dsd_core.model.shortcuts",
    "dsd_core.model.rotary": "dsd_core.model.shortcuts",
    "dsd_core.model.size": "dsd_core.model.runtime",
    "dsd_core.network.address": "dsd_core.address",
    "dsd_core.network.struck_peers": "dsd_core.network.banned_peers",
    "dsd_node.appointments": "dsd_node.retry_hints",
    "dsd_node.dial_back": "dsd_node.membership.peer_service",
    "dsd_node.drain": "dsd_node.node",
    "dsd_node.health": "dsd_node.health_service",
    "dsd_node.loading": "dsd_node.late_services",
    "dsd_node.membership.mover": "dsd_node.membership.layer_choice",
    "dsd_node.membership.newcomer": "dsd_node.membership.layer_choice",
    "dsd_node.membership.place": "dsd_node.membership.serving_plan",
    "dsd_node.membership.seat": "dsd_node.membership.swarm_membership",
    "dsd_node.membership.statement": "dsd_node.membership.own_record",
    "dsd_node.openings": "dsd_node.early_streams",
}
"""Where what they held is today."""

NAMES: Final = {
    "dsd_core.decoding.chains.flow.Held": "HeldSpan",
    "dsd_core.decoding.chains.placement.Claim": "LayerClaim",
    "dsd_core.decoding.lookahead.pace.Pace": "StageQueue",
    "dsd_core.decoding.lookahead.prospects.Prospects": "DraftQueue",
    "dsd_core.decoding.lookahead.sharing.Sharing": "Contention",
    "dsd_core.decoding.lookahead.traffic.Traffic": "InFlight",
    "dsd_core.network.struck_peers.DIRECTORY": "STRIKES_DIRECTORY",
    "dsd_node.appointments.Appointments": "RetryHints",
    "dsd_node.health.Health": "HealthService",
    "dsd_node.membership.newcomer.Newcomer": "LayerChoice",
    "dsd_node.membership.place.Place": "ServingPlan",
    "dsd_node.membership.place.find_place": "plan_serving",
    "dsd_node.membership.seat.Seat": "SwarmMembership",
    "dsd_node.membership.statement.Statement": "OwnRecord",
    "dsd_node.membership.statement.joining_statement": "joining_record",
    "dsd_node.membership.statement.serving_statement": "serving_record",
    "dsd_node.openings.Openings": "EarlyStreams",
}
"""What of it has another name there."""


class OldNames(MetaPathFinder, Loader):
    """Finds the modules of the table. Whatever is asked of one is looked up in the module that holds it today."""

    @classmethod
    def install(cls) -> None:
        if not any(isinstance(finder, cls) for finder in sys.meta_path):
            sys.meta_path.insert(0, cls())  # else a folder that a checkout left behind would be taken for a package

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in MODULES:
            return None
        is_package = any(other.startswith(f"{name}.") for other in MODULES)
        return ModuleSpec(name, self, origin=MODULES[name], is_package=is_package)

    def exec_module(self, module: ModuleType) -> None:
        holder = import_module(MODULES[module.__name__])

        def look_up(name: str) -> Any:
            return getattr(holder, NAMES.get(f"{module.__name__}.{name}", name))

        vars(module).update(__doc__=holder.__doc__, __getattr__=look_up)

    def get_code(self, name: str) -> CodeType | None:
        """What `python -m` runs: today's module itself."""
        spec = find_spec(MODULES[name])
        assert spec is not None
        assert isinstance(spec.loader, InspectLoader)
        return spec.loader.get_code(spec.name)


def old_keywords(**today: str) -> Callable[[Function], Function]:
    """A decorator for a function whose arguments were renamed: with `place="plan"`, `place=` is passed on as `plan=`."""

    def decorate(function: Function) -> Function:
        @wraps(function)
        def call(*arguments: Any, **keywords: Any) -> Any:
            renamed = {new: keywords.pop(old) for old, new in today.items() if old in keywords}
            return function(*arguments, **keywords, **renamed)

        return cast(Function, call)

    return decorate
