"""Finds the user's list of trusted nodes, so that every program that sends prompts obeys the same one."""

import os
from collections.abc import Iterable

from dsd_client.swarm.peers.exclusions import parse_trusted
from dsd_core.cli import settings
from dsd_core.errors import ErrorText, UsageError
from dsd_core.local_state.home_files import HomeFiles
from dsd_core.network.seeds import Seeds


def trusted_nodes(given: Iterable[str] | None, seeds: Seeds) -> frozenset[str] | None:
    """Return the peer ids and invitation names that may see prompts in the swarm of `seeds`, or None for all nodes.

    The first list counts: `given`, the one that `dsd up` saved for this swarm, $DSD_TRUST, config.toml. An empty or
    unreadable list raises UsageError, because ignoring it would trust everyone.
    """
    has_names = seeds.anchor is not None
    if given is not None:
        return parse_trusted(given, has_names=has_names)
    source, entries = _configured(seeds)
    try:
        return parse_trusted(entries, has_names=has_names)
    except UsageError as error:
        raise UsageError(ErrorText.of(error).after(source)) from None


def _configured(seeds: Seeds) -> tuple[str, list[str] | None]:
    """Return the setting that applies, by its name in an error, and its entries."""
    setup = HomeFiles().read_setup() if seeds.anchor is not None else None
    if setup and "trust" in setup.options and setup.seeds.swarm == seeds.swarm:
        return "dsd up --trust", [setup.options["trust"]]
    if variable := os.environ.get("DSD_TRUST"):
        return "$DSD_TRUST", [variable]
    path = settings.config_file()
    source, value = f"{path}: trust in [client]", settings.read_table(path, "client").get("trust")
    return source, None if value is None else [str(entry) for entry in settings.as_list(value, source)]
