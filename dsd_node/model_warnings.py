"""Warnings to a node's owner about a model that the node is about to serve."""

import logging

from dsd_core.planning.memory.expert_cache import NEEDS_CUDA
from dsd_engine.chat.template import NO_TEMPLATE
from dsd_engine.loader.capabilities import gguf_architecture
from dsd_engine.loader.model_files import lacks_template
from dsd_engine.model.expert_cache import WITHOUT_CACHE
from dsd_engine.model.interface import Model
from dsd_node.node_config import NodeConfig

log = logging.getLogger(__name__)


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
