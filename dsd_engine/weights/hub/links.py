"""Follows a symbolic link to a model, whose other files lie beside its target."""

from contextlib import suppress
from pathlib import Path

MAX_LINKS = 16


def link_chain(path: Path) -> list[Path]:
    """Return `path` and each path that it links to in turn. `resolve` would skip the hub cache's snapshot, between them."""
    chain = [path.absolute()]
    with suppress(OSError):
        while len(chain) <= MAX_LINKS and chain[-1].is_symlink():
            target = chain[-1].parent / chain[-1].readlink()
            chain.append(target.parent.resolve() / target.name)
    return chain
