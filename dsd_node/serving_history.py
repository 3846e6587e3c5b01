"""The saved history of what a node has served, so that a restart or a switch back gets the same weights and downloads nothing.

    model_revision       a hub model's name, a space, and its commit
    model_root           the root of a model from peers, a space, and its name
    stored-spans.json    the last span of each model, with the files that it was loaded from
    layers               up to 0.12.0, a line per model with its manifest hash and the layers last served
    last-served/*.json   the span files that no sweep may delete; it lies beside them, not in the data directory

Every function blocks. A write that fails is only a warning.
"""

import logging
import os
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import PlainValidator

from dsd_core.errors import DsdError, StorageFull, UsageError
from dsd_core.membership.ids import PeerId
from dsd_core.membership.orders import OrderedModel
from dsd_core.membership.record import is_same_model
from dsd_core.model_settings import ModelSettings
from dsd_core.network import private_file
from dsd_core.network.private_json import read_json, write_json
from dsd_core.planning.needs import SwarmModel, ordered_model
from dsd_core.planning.switch.stored import MAX_STORED_MODELS, StoredSpan
from dsd_core.wire.stored_spans import span_from_wire, stored_to_wire
from dsd_engine.loader.find import pinnable, without_settings
from dsd_engine.loader.model_files import source_files
from dsd_engine.model.interface import Span
from dsd_engine.weights.disk.stored_models import last_served
from dsd_engine.weights.hub.file_stamp import file_stamp
from dsd_engine.weights.hub.names import is_commit, strip_hub_url
from dsd_engine.weights.retention.in_use import FileClaim, LastServed, files_of
from dsd_node.placement.serving_plan import ServingPlan
from dsd_node.upgraded_context import SPLIT_RULE, UpgradeWatch

log = logging.getLogger(__name__)

PIN_FILE, ROOT_FILE, LAYERS_FILE, SPANS_FILE = "model_revision", "model_root", "layers", "stored-spans.json"
MAX_SPANS_BYTES = 1 << 20


def open_last_served(data_dir: Path | None, peer: PeerId, port: int) -> LastServed:
    """Return the record of the span files that a node needs. Without a data directory its identity does not last."""
    return last_served(peer if data_dir else f"port {port}", data_dir)


def write_placed_span(
    data_dir: Path | None, plan: ServingPlan, span: Span, context_tokens: int, other_contexts: Sequence[int] = ()
) -> None:
    """Note the span that a node with automatic placement has just loaded. `other_contexts` are those of the other stages."""
    if data_dir:
        _write_stored_span(data_dir, plan, span, context_tokens, other_contexts)


def _write(path: Path, text: str) -> None:
    try:
        private_file.replace(path, text.encode(errors="replace"))
    except (StorageFull, UsageError) as error:
        log.warning("%s", error)


# -- weights -------------------------------------------------------------------------------------------------------------


def read_pin(data_dir: Path | None, model: str | None) -> str:
    """Return the commit that is pinned for `model`, or "". Raises UsageError for a damaged file."""
    if data_dir is None or model is None or not pinnable(model):
        return ""
    content = private_file.read_text(data_dir / PIN_FILE) or b""
    match content.decode(errors="replace").split():
        case []:
            return ""
        case [name, commit] if is_commit(commit):
            return commit if name == strip_hub_url(model) else ""
    raise UsageError(f"{data_dir / PIN_FILE} is damaged", "delete it to serve the swarm's revision, or the newest")


def write_pin(data_dir: Path | None, model: str, commit: str) -> None:
    """Pin the commit of a hub model."""
    if data_dir is None or not is_commit(commit):
        return
    log.info("%s is pinned to commit %s in %s", model, commit, data_dir / PIN_FILE)
    _write(data_dir / PIN_FILE, f"{model} {commit}\n")


def read_root(data_dir: Path | None, model: str) -> str:
    """Return the root of the model that this node last received from peers, if that was named `model`, or ""."""
    content = private_file.read_text(data_dir / ROOT_FILE) if data_dir else None
    root, _, name = (content or b"").decode(errors="replace").strip().partition(" ")
    return root if name == model and re.fullmatch("[0-9a-f]{64}", root) else ""


def write_root(data_dir: Path | None, model: str, root: str) -> None:
    """Remember the root of a model from peers, so that the node can restart while its founder is off."""
    if data_dir is not None and root:
        _write(data_dir / ROOT_FILE, f"{root} {model}\n")


# -- layers --------------------------------------------------------------------------------------------------------------


def read_last_layers(data_dir: Path | None, files_hash: str) -> range | None:
    """Return the span of this model that the node last served. It is only a preference, so a damaged file is ignored."""
    if data_dir is None:
        return None
    for entry in _read_entries(data_dir):
        if without_settings(ordered_model(entry.span.model)).manifest_hash == files_hash:
            return entry.span.layers
    return _migrated_layers(data_dir).get(files_hash)


def _migrated_layers(data_dir: Path) -> dict[str, range]:
    """Read the file in which 0.3.0 and 0.4.0 noted only the layers: for each model its manifest hash, a space, and A:B."""
    content = None
    with suppress(UsageError):
        content = private_file.read_text(data_dir / LAYERS_FILE)
    lines = (re.fullmatch(rb"(\w+) (\d{1,4}):(\d{1,4})\s*", line) for line in (content or b"").splitlines())
    return {line[1].decode(): span for line in lines if line and (span := range(int(line[2]), int(line[3])))}


# -- stored spans --------------------------------------------------------------------------------------------------------


def _span_from_json(fields: dict[str, Any]) -> StoredSpan:
    span = StoredSpan(**fields | {"model": OrderedModel(**fields["model"]), "layers": range(*fields["layers"])})
    span_from_wire(stored_to_wire(span))  # It checks every type and range.
    return span


@dataclass(frozen=True, slots=True)
class _Entry:
    span: Annotated[StoredSpan, PlainValidator(_span_from_json)]
    weights_id: str
    span_files: list[str]
    source_stamps: dict[str, str]
    """The `file_stamp` of each of the model's own files, by its path."""
    upgrade: UpgradeWatch | None = None
    """The watch for a context lost in an upgrade; None if 0.9.0 or an earlier release has written the entry."""
    split_rule: int = 0
    """The `SPLIT_RULE` of the release that has written it; 0 up to 0.11.0."""

    def is_intact(self) -> bool:
        with suppress(DsdError):
            is_unchanged = all(file_stamp(Path(path)) == stamp for path, stamp in self.source_stamps.items())
            return is_unchanged and all(map(os.path.exists, self.span_files))
        return False


@dataclass(frozen=True, slots=True)
class _SpansFile:
    version: Literal[1]
    spans: list[_Entry]


def read_stored_spans(data_dir: Path | None) -> list[StoredSpan]:
    """Return a span for each model that the node has served, the latest first. It is empty if its files are gone."""
    return [entry.span if entry.is_intact() else replace(entry.span, layers=range(0)) for entry in _read_entries(data_dir)]


def served_before(data_dir: Path | None) -> list[SwarmModel]:
    """Return the models that the node has served, the latest first, each with its last settings."""
    return [ordered_model(entry.span.model) for entry in _read_entries(data_dir)]


def stored_layers(data_dir: Path | None, plan: ServingPlan) -> range:
    """Return the layers of exactly these weights that the node can load without a download. They may be none."""
    same = (entry for entry in _read_entries(data_dir) if is_same_model(entry.span.model, plan.source.shape))
    usable = (entry.span.layers for entry in same if entry.weights_id == plan.source.weights_id and entry.is_intact())
    return next(usable, range(0))


def ordered_model_of(plan: ServingPlan, root: str) -> OrderedModel:
    source, shape = plan.source, plan.source.shape
    revision = source.revision if is_commit(source.revision) else ""
    dtype = plan.runtime.dtype.value
    return OrderedModel(source.name, shape.manifest_hash, shape.fingerprint, revision, dtype, root, str(shape.settings))


def _write_stored_span(
    data_dir: Path, plan: ServingPlan, loaded: Span, context_tokens: int, other_contexts: Sequence[int]
) -> None:
    source, shape = plan.source, plan.source.shape
    span = StoredSpan(
        model=ordered_model_of(plan, ""),
        layers=loaded.layers,
        num_layers=shape.num_layers,
        context_tokens=context_tokens,
        max_positions=shape.max_positions,
        model_bytes=plan.weight_bytes,
        architecture=source.architecture,
        quantisation=shape.quantisation,
        loaded_at=int(time.time()),
    )
    span_files = [os.path.abspath(path) for each in FileClaim.of(loaded).spans for path in files_of(each) if path.exists()]
    files = shape.with_settings(ModelSettings())  # A model is listed only with its latest settings.
    earlier = ((entry, without_settings(ordered_model(entry.span.model))) for entry in _read_entries(data_dir))
    others = [entry for entry, model in earlier if not is_same_model(model, files)]
    upgrade = _watch_upgrade(data_dir, span, other_contexts)
    try:
        stamps = {os.path.abspath(path): file_stamp(path) for path in source_files(source)}
        entries = [_Entry(span, source.weights_id, span_files, stamps, upgrade, SPLIT_RULE), *others][:MAX_STORED_MODELS]
        write_json(data_dir / SPANS_FILE, {"version": 1, "spans": [_to_json(entry) for entry in entries]})
    except DsdError as error:
        log.warning("%s", error)


def _watch_upgrade(data_dir: Path, span: StoredSpan, other_contexts: Sequence[int]) -> UpgradeWatch:
    """Announce a context that is shorter than before the upgrade, and return the watch to store with the span."""
    last = next((entry for entry in _read_entries(data_dir) if is_same_model(entry.span.model, span.model)), None)
    if last is None:
        return UpgradeWatch()
    watch = last.upgrade or UpgradeWatch()
    if last.split_rule < SPLIT_RULE and watch.until < span.loaded_at:
        watch = UpgradeWatch.begin(last.span.context_tokens, other_contexts, span.loaded_at)
    return watch.after_load(span.context_tokens, other_contexts, span.loaded_at)


def _to_json(entry: _Entry) -> dict[str, object]:
    span, layers = asdict(entry.span), entry.span.layers
    return asdict(entry) | {"span": span | {"layers": [layers.start, layers.stop]}}


def _read_entries(data_dir: Path | None) -> list[_Entry]:
    stored = read_json(data_dir / SPANS_FILE, _SpansFile, MAX_SPANS_BYTES) if data_dir else None
    return stored.spans if stored else []
