"""The part of `dsd models` that shows what DSD stores, and `dsd rm`."""

import shutil
import time
from collections.abc import Sequence
from typing import Any

from dsd_core.sizes import format_bytes
from dsd_engine.weights.disk.stored_models import other_bytes, remove_model, root, size_of, stored_models
from dsd_launcher.home import Home
from dsd_launcher.output import printable, show

DAY_SECONDS = 24 * 3600


def disk_usage(home: Home) -> dict[str, Any]:
    """Return the `disk` object of `dsd models --json`."""
    fields = ("name", "size_bytes", "is_in_use", "last_used")
    models = [{name: getattr(model, name) for name in fields} for model in stored_models()]
    existing = next(path for path in (root(), *root().parents) if path.exists())
    other = other_bytes() | {"cached prompts": size_of(home.node_dir / "prefix-cache")}
    return {"directory": str(root()), "free_bytes": shutil.disk_usage(existing).free, "models": models, "other": other}


def print_disk_usage(usage: dict[str, Any], width: int) -> None:
    rows = [(model["name"], model["size_bytes"], _use_of(model)) for model in usage["models"]]
    rows += [(what, nbytes, "") for what, nbytes in usage["other"].items() if nbytes >= 1 << 20]
    if rows:
        total, free = format_bytes(sum(row[1] for row in rows)), format_bytes(usage["free_bytes"])
        show(f"stored by DSD ({total}; {free} are free in {usage['directory']}; `dsd rm NAME` frees a model's layers):")
    for name, nbytes, use in rows:
        show(printable(f"  {name:{width}}  {format_bytes(nbytes):>9}  {use}".rstrip()))


def remove(names: Sequence[str]) -> None:
    for name in names:
        for model in remove_model(name):
            show(printable(f"freed {format_bytes(model.size_bytes)}: {model.name}"))


def _use_of(model: dict[str, Any]) -> str:
    days = int((time.time() - model["last_used"]) // DAY_SECONDS)
    if model["is_in_use"]:
        return "in use"
    return "used today" if days < 1 else f"unused for {days} day{'' if days == 1 else 's'}"
