"""No file of the user's and no layer in use is gone, and nothing is fetched twice.

Layers are recognised by their bytes, in whatever files DSD keeps them.
"""

import hashlib
from collections import Counter
from contextlib import suppress
from functools import lru_cache

from tests.faults.week.household import OWN
from tests.faults.week.model import LAYERS

UNUSED_DAYS = 28
"""Unused layers stay for 30 days, and a day of the test has 25 hours."""


def layers_in(household, path):
    """Return the model and number of each layer in a file."""
    status = path.stat()
    return _scan(path, (status.st_ino, status.st_ctime_ns, status.st_blocks), tuple(household.models.values()))


@lru_cache(maxsize=4096)
def _scan(path, stamp, models):
    content = path.read_bytes()
    return [(model, layer) for model in models for layer in range(LAYERS) if model.mark(layer) in content]


def _listed(layers):
    numbers = sorted(number for _, number in layers)
    return f"layers {', '.join(map(str, numbers))} of {' and '.join(sorted({str(model) for model, _ in layers}))}"


class Files:
    def __init__(self, household):
        self._household = household
        self._stored = {pc: {} for pc in household.pcs}
        """The inodes of the files that hold each layer. A tmpfs never uses one again."""
        self._served = {pc: set() for pc in household.pcs}
        """The layers that each machine serves, or has served last."""
        self._used_on = {}
        self._was_tight = set()

    def violations(self):
        for path, digest in self._household.user_files.items():
            if not path.exists() or hashlib.sha256(path.read_bytes()).hexdigest() != digest:
                yield f"the user's file {path} is {'changed' if path.exists() else 'gone'}"
        sent, self._household.hub.sent = self._household.hub.sent, []
        for pc in self._household.pcs:
            yield from self._layer_violations(pc, Counter(layer for ip, layer in sent if ip == pc.host.ip))

    def _layer_violations(self, pc, from_hub):
        household = self._household
        before, now = self._stored[pc], self._on_disk(pc)
        served = {(household.model, number) for number in pc.layers}
        in_place = pc is household.founder and household.model.name == OWN
        if not in_place and (missing := served - set(now)):
            yield f"{pc} serves {_listed(missing)}, which are not on its disk"

        kept = {layer for layer in before if not self._may_go(pc, layer, served)}
        if gone := kept - set(now):
            yield f"{_listed(gone)} are gone from {pc}"
        if again := {layer for layer in kept & set(now) if now[layer] - before[layer] or from_hub[layer]}:
            yield f"{pc} has fetched {_listed(again)} again"
        if twice := {layer for layer in set(now) - set(before) if len(now[layer]) > 1 or from_hub[layer] > 1}:
            yield f"{pc} has fetched {_listed(twice)} twice"
        household.counts["layers fetched"] += len(set(now) - set(before))

        self._stored[pc], self._served[pc] = now, served or self._served[pc]
        self._used_on |= {(pc, layer): household.day for layer in served | (set(now) - set(before))}
        self._was_tight = self._was_tight | {pc} if pc.is_disk_tight else self._was_tight - {pc}

    def _may_go(self, pc, layer, served):
        """Return whether the manual gives a reason for deleting a layer (HOME.md, "Disk space"; MODELS.md, "Span files")."""
        household, (model, _) = self._household, layer
        if layer in served & self._served[pc]:
            return False
        if (pc, model.name) in household.happened.removed or model is not household.models[model.name]:
            return True
        is_old = household.day - self._used_on[pc, layer] >= UNUSED_DAYS
        return is_old or pc.is_disk_tight or pc in self._was_tight

    def _on_disk(self, pc):
        found = {}
        for path in (pc.cache / "dsd" / "spans").rglob("*"):
            with suppress(FileNotFoundError, IsADirectoryError):
                for layer in layers_in(self._household, path):
                    found.setdefault(layer, set()).add(path.stat().st_ino)
        return found
