"""The span that a node last served of each model, with the files that it was loaded from. Everything here reads the disk.

While those files are unchanged, the node can load the span again without a download.
"""

import json
import logging
import os
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from dsd_core.backends.model_files import source_files
from dsd_core.errors import DsdError, UsageError
from dsd_core.hub.file_stamp import file_stamp
from dsd_core.membership.orders import OrderedModel
from dsd_core.membership.record import is_same_model
from dsd_core.model.interface import Span
from dsd_core.network import private_file
from dsd_core.pipelines.switch.stored import MAX_STORED_MODELS, StoredSpan
from dsd_core.retention.in_use import Claim, files_of
from dsd_core.wire.stored_spans import span_from_wire, stored_to_wire
from dsd_node.placement.serving_plan import ServingPlan
from dsd_node.switching.order_book import ordered_model_of

log = logging.getLogger(__name__)

FILE = "stored-spans.json"
VERSION = 1
MAX_FILE_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class _Entry:
    span: StoredSpan
    weights_id: str
    span_files: list[str]
    source_stamps: dict[str, str]
    """The `file_stamp` of each of the model's own files, by its path."""

    def is_intact(self) -> bool:
        with suppress(DsdError):
            is_unchanged = all(file_stamp(Path(path)) == stamp for path, stamp in self.source_stamps.items())
            return is_unchanged and all(map(os.path.exists, self.span_files))
        return False


def read_stored_spans(data_dir: Path | None) -> list[StoredSpan]:
    """Return a span for each model that the node has served, the latest first. It is empty if its files are gone."""
    return [entry.span if entry.is_intact() else replace(entry.span, layers=range(0)) for entry in _read(data_dir)]


def stored_layers(data_dir: Path | None, plan: ServingPlan) -> range:
    """Return the layers of exactly these weights that the node can load without a download. They may be none."""
    same = (entry for entry in _read(data_dir) if is_same_model(entry.span.model, plan.source.shape))
    usable = (entry.span.layers for entry in same if entry.weights_id == plan.source.weights_id and entry.is_intact())
    return next(usable, range(0))


def write_stored_span(data_dir: Path | None, plan: ServingPlan, loaded: Span, context_tokens: int = 0) -> None:
    """Note the span that has just been loaded. A failure is only a warning: the model is then not listed."""
    if data_dir is None:
        return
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
    span_files = [os.path.abspath(path) for each in Claim.of(loaded).spans for path in files_of(each) if path.exists()]
    others = [entry for entry in _read(data_dir) if not is_same_model(entry.span.model, shape)]
    try:
        stamps = {os.path.abspath(path): file_stamp(path) for path in source_files(source)}
        entries = [_Entry(span, source.weights_id, span_files, stamps), *others][:MAX_STORED_MODELS]
        content = {"version": VERSION, "spans": [_to_json(entry) for entry in entries]}
        private_file.replace(data_dir / FILE, json.dumps(content).encode() + b"\n")
    except DsdError as error:
        log.warning("%s", error)


def _to_json(entry: _Entry) -> dict[str, object]:
    layers = entry.span.layers
    return asdict(entry) | {"span": asdict(entry.span) | {"layers": [layers.start, layers.stop]}}


def _read(data_dir: Path | None) -> list[_Entry]:
    """Return the entries. The file is a cache, so one that is damaged or from a later release has none."""
    with suppress(UsageError, ValueError, TypeError, KeyError, AttributeError, RecursionError):
        content = json.loads((data_dir and private_file.read(data_dir / FILE, MAX_FILE_BYTES)) or b"{}")
        entries = []
        for stored in content["spans"] if content["version"] == VERSION else ():
            fields = stored["span"]
            span = StoredSpan(**fields | {"model": OrderedModel(**fields["model"]), "layers": range(*fields["layers"])})
            span_from_wire(stored_to_wire(span))  # It checks every type and range.
            stamps = {str(path): str(stamp) for path, stamp in stored["source_stamps"].items()}
            entries.append(_Entry(span, stored["weights_id"], list(map(str, stored["span_files"])), stamps))
        return entries
    return []
