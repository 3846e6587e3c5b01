"""The round of the pipeline that the user of this node's machine gets, as far as the peer records tell."""

from collections.abc import Sequence
from itertools import pairwise

from dsd_core.errors import NotCovered
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord
from dsd_core.planning.drafter_choice import LOCAL_ROUND, Round
from dsd_core.planning.partition.members import SpanHolder, round_trip
from dsd_core.planning.routes.decode_ahead import expected_ahead
from dsd_core.planning.routes.routing import Links, Offer, fastest_pipeline
from dsd_core.planning.token_rate import STAGE_SECONDS
from dsd_node.placement.serving_plan import ServingPlan


def user_round(plan: ServingPlan, peer: PeerId, records: Sequence[PeerRecord]) -> Round | None:
    """Predict the round of a client beside the node `peer`, once all nodes have loaded the layers that they claim.

    Return None if their claims form no pipeline.
    """
    members, num_layers = {member.peer: member for member in plan.members(records)}, len(plan.all_layers)
    if (own := members.get(peer)) is None:
        return None
    offers = {name: _offer_of(member, num_layers) for name, member in members.items()}
    to_stages = {name: round_trip(own, member) for name, member in members.items() if member is not own}
    listed = ((member, members[name]) for member in members.values() for name in member.round_trips)
    between = {(one.peer, other.peer): round_trip(one, other) for one, other in listed}
    links = Links(to_stages | {own.peer: 0.0}, between)
    try:
        route = fastest_pipeline(offers, num_layers, links)
    except NotCovered:
        return None
    is_on_lan = not own.row_seconds  # That holds however late its peers answer.
    if is_on_lan or offers[route[0]].is_faster_ahead(links.to(route[0])):
        return LOCAL_ROUND
    round_trips = links.to(route[0]), *(links.between(*ends) for ends in pairwise(route)), links.to(route[-1])
    network_seconds = sum(round_trips) / 2
    return Round(network_seconds + sum(offers[name].seconds for name in route), network_seconds, plan.can_branch)


def _offer_of(member: SpanHolder, num_layers: int) -> Offer:
    seconds = STAGE_SECONDS + member.speed.seconds(member.span, num_layers, member.profile)
    if len(member.span) < num_layers:
        return Offer(member.span, seconds)
    return Offer(member.span, seconds, ahead=expected_ahead(seconds, node_drafts=member.drafts_ahead, client_drafts=True))
