"""The question whether `dsd-client chat` may download a draft model. It is asked once for each model that could draft."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

import click

from dsd_client.sdk.event_loop_thread import EventLoopThread
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.drafters.auto import CACHED
from dsd_core.errors import DsdError, cause_of
from dsd_core.network.private_json import read_json, write_json
from dsd_engine.loader.drafter_cache import MAX_DRAFTER_BYTES
from dsd_engine.loader.siblings import download_bytes
from dsd_engine.weights.hub.names import HubName

FILE, VERSION = "drafter-downloads.json", 1
MAX_ANSWERS = 100
"""The latest answers that are kept. A swarm may recommend any number of drafters."""


@dataclass(frozen=True, slots=True)
class _Stored:
    version: int
    answers: dict[str, bool]


def read_answers(data_dir: Path) -> dict[str, bool]:
    """Return whether the user wants each draft model, by its hub name. A damaged file or another version has no answers."""
    stored = read_json(data_dir / FILE, _Stored)
    return stored.answers if stored and stored.version == VERSION else {}


def offer_drafter(loop: EventLoopThread, client: SwarmClient, data_dir: Path, note: Callable[[str], None]) -> None:
    """Download and load the draft model that `client` lacks, if the user agrees or has agreed. The chat goes on in any case."""
    name = HubName.parse(loop.run(client.missing_drafter()))
    if name is None or (download_bytes(str(name)) or 0) > MAX_DRAFTER_BYTES:
        return
    earlier = read_answers(data_dir).get(str(name))
    try:
        if _ask(name, data_dir, note) if earlier is None else earlier:
            _download(name, is_retry=earlier is not None)
            loop.run(client.replace_drafter(CACHED))
            note(f"Drafting with {client.drafter_name}.")
    except (click.Abort, KeyboardInterrupt):
        note("[stopped]")
    except (DsdError, OSError, ImportError) as error:
        note(f"Continuing without {name}: {cause_of(error)}. --drafter auto tries again.")


def _ask(name: HubName, data_dir: Path, note: Callable[[str], None]) -> bool:
    nbytes = download_bytes(str(name))
    size = f"about {nbytes / 1e9:.1f} GB" if nbytes else f"recommended by the swarm, at most {MAX_DRAFTER_BYTES / 1e9:g} GB"
    note("A small draft model on this machine can make answers faster. It does not change them.")
    is_wanted = click.confirm(f"Download {name} ({size})?", default=nbytes is not None)
    answers = [*read_answers(data_dir).items(), (str(name), is_wanted)][-MAX_ANSWERS:]
    with suppress(DsdError):  # On a full disk, the question only comes again.
        write_json(data_dir / FILE, asdict(_Stored(VERSION, dict(answers))))
    if not is_wanted:
        note("You will not be asked again; --drafter auto downloads it.")
    return is_wanted


def _download(name: HubName, *, is_retry: bool) -> None:
    from dsd_engine.loader.drafter_download import download_drafter  # The hub's client takes 0.2 s to import.
    from dsd_engine.weights.hub.listing import Listing

    if is_retry:  # Without a network, every later chat would otherwise begin with a long wait.
        Listing.find_optional(name.repository_id).require_hub()
    download_drafter(name)
