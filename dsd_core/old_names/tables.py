"""The names that released versions used, and where each of them is today."""

from typing import Final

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
"""Old module path -> current module path."""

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
"""`module.OldName` -> `NewName` in the same module, or `other.module:NewName`."""

MEMBERS: Final[dict[str, dict[str, str]]] = {
}
"""`module:Class` -> its renamed methods and attributes, old to new."""

KEYWORDS: Final[dict[str, dict[str, str]]] = {
}
"""`module:function` or `module:Class.method` -> its renamed arguments, old to new."""
