"""Finds a saved --layers or --draft-head that no longer suits the node's model.

While a node is off, its swarm may switch, or its model's file may be replaced. So saved values must not block its start. A
value that was just typed is a mistake instead, and the load refuses it. Without --layers, --memory still limits the node.
"""

from dataclasses import replace

from dsd_core.errors import DsdError, InvalidWeights, UnsupportedModel
from dsd_engine.loader.shared_models import with_expected_head
from dsd_node.draft_head import AUTO, OFF
from dsd_node.node_config import NodeConfig, parse_layers
from dsd_node.placement.serving_plan import ServingPlan


class OutdatedOptions(Exception):
    """The node must start again, with `config`. This is no DsdError, since --wait would repeat the same step."""

    def __init__(self, warning: str, config: NodeConfig) -> None:
        super().__init__(warning)
        self.config = config


def require_current_options(config: NodeConfig, plan: ServingPlan, *, has_loaded: bool) -> None:
    """Raise OutdatedOptions if the model cannot have the node's layers or head. Runs in a thread.

    Once the node `has_loaded` with them, they are not new, as when it resumes after a pause.
    """
    new = () if has_loaded else config.new_options
    flags = []
    if "layers" not in new and config.layers is not None and not _has_layers(plan, parse_layers(config.layers)):
        flags.append("--layers")
        config = replace(config, layers=None)
    if "draft-head" not in new and config.draft_head not in (AUTO, OFF) and not _takes_head(plan, config.draft_head):
        flags.append("--draft-head")
        config = replace(config, draft_head=AUTO)
    if flags:
        remedy = " ".join(f"{flag} auto" for flag in flags)
        cause = f"the model {plan.source.name} cannot have this node's saved {' or '.join(flags)}"
        raise OutdatedOptions(f"{cause}, so it starts as with {remedy}; pass that to end this warning", config)


def _has_layers(plan: ServingPlan, layers: range) -> bool:
    return layers.stop <= plan.all_layers.stop and layers not in plan.size.refused


def _takes_head(plan: ServingPlan, name: str) -> bool:
    try:
        return with_expected_head(plan.source, plan.runtime, name) is not None
    except (InvalidWeights, UnsupportedModel):
        return False
    except DsdError:  # A missing file or hub says nothing about the model, and the load reports it.
        return True
