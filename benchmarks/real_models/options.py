"""The options that the benchmarks on real models share: which models, which prompts, and where their files are."""

import argparse
from collections.abc import Sequence
from pathlib import Path

from benchmarks.option_types import names_from, positive
from benchmarks.real_models.model_files import PAIRS, Pair, model_file
from benchmarks.real_models.prompts import DATASETS, SOURCES, read_texts
from dsd_core.errors import UsageError


def add_options(parser: argparse.ArgumentParser, *, pair: str, datasets: Sequence[str], prompts: int, tokens: int) -> None:
    """Add the shared options, with these defaults."""
    add = parser.add_argument_group("models and prompts").add_argument
    add("--pair", choices=PAIRS, default=pair, help="; ".join(f"{name}: {each}" for name, each in PAIRS.items()))
    add("--target", metavar="MODEL", help="a model of your own, instead of a pair")
    add("--drafter", metavar="MODEL", help="the draft model for --target")
    add("--models", type=Path, default=Path("build/models"), metavar="DIR", help="GGUF files, reused or made (%(default)s)")
    add("--data", type=Path, metavar="DIR", help=f"a directory with {', '.join(SOURCES.values())}")
    add("--datasets", type=names_from(DATASETS), default=datasets, metavar=",".join(DATASETS))
    add("--prompts", type=positive, default=prompts, metavar="N", help="of each dataset (%(default)s)")
    add("--tokens", type=positive, default=tokens, metavar="N", help="of each answer, at most (%(default)s)")


def pair_names(given: argparse.Namespace) -> Pair:
    """Return the selected pair, without making its files. Raises UsageError."""
    if bool(given.target) != bool(given.drafter):
        raise UsageError("--target and --drafter belong together; give both, or choose a --pair")
    return Pair(given.target, given.drafter) if given.target else PAIRS[given.pair]


def pair_files(given: argparse.Namespace) -> Pair:
    """Return the models as nodes and clients take them, making the files that are missing. Raises UsageError."""
    names = pair_names(given)
    if given.data is None:
        raise UsageError("the prompts are missing; name their directory with --data (--help says where to get them)")
    for dataset in given.datasets:  # Fail before gigabytes are downloaded.
        read_texts(given.data, dataset)
    if given.target:
        return names
    return Pair(str(model_file(given.models, names.target)), str(model_file(given.models, names.drafter)))
