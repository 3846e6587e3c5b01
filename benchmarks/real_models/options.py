"""The command line of `real_models`: which models, which part of the grid, and where the files are."""

import argparse
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TypeVar

from benchmarks.real_models.costs import GPU_LIKE, STAGES, Costs
from benchmarks.real_models.model_files import PAIRS, Pair, model_file
from benchmarks.real_models.prompts import DATASETS, SOURCES, Prompt, load_prompts
from benchmarks.real_models.replay import Pipeline
from benchmarks.real_models.results import OFF, Mode
from dsd_client.target_model import TargetModel
from dsd_core.backends.find import find_model
from dsd_core.decoding.lookahead.estimates import DRAFT_SHARE
from dsd_core.errors import UsageError

MODES = ("off", "blocking", "default", "recall", "ngram")
CLIENTS = ("cold", "warm")
REPLAYED = ("cpu", "gpu", "shared")
ACCEPTANCE = ("exact", "adaptive")
RECORDING, COSTS, RESULTS = "recording.jsonl", "costs.json", "results.jsonl"
HOME = Path("build/real_models")

Item = TypeVar("Item")


@dataclass(frozen=True, slots=True)
class Options:
    """The values of the options that `add_options` describes."""

    pair: str
    target: str | None
    drafter: str | None
    models: Path
    data: Path | None
    out: Path
    datasets: Sequence[str]
    prompts: int
    tokens: int
    off_tokens: int
    temperatures: Sequence[float]
    delays: Sequence[float]
    modes: Sequence[str]
    lookaheads: Sequence[int] | None
    clients: Sequence[str]
    settings: Sequence[str]
    deterministic: bool
    acceptance: Sequence[str]
    rpc: Path | None
    pinned: bool

    @property
    def stages(self) -> int:
        return 1 if self.pinned else STAGES

    @property
    def names(self) -> Pair:
        return Pair(self.target, self.drafter) if self.target else PAIRS[self.pair]

    def model_files(self) -> Pair:
        """Return the models as nodes and clients take them, making the files that are missing."""
        if self.target:
            return self.names
        target, drafter = self.names.target, self.names.drafter
        return Pair(str(model_file(self.models, target)), drafter and str(model_file(self.models, drafter)))

    def path(self, suffix: str) -> Path:
        """Return one of this pair's files in the output directory."""
        name = str(self.names).replace(" ", "_") if self.target else self.pair
        return self.out / f"{name}{'.pinned' if self.pinned and suffix != RECORDING else ''}.{suffix}"

    def pipeline(self, setting: str, delay_ms: float) -> Pipeline:
        """Return the pipeline that a replay simulates. Raises UsageError."""
        is_measured = self.path(COSTS).exists()
        if not is_measured and setting != "gpu":
            raise UsageError(f"{self.path(COSTS)} is missing; run the step `costs` first, or pass --settings gpu")
        costs = Costs.read(self.path(COSTS)) if is_measured else GPU_LIKE
        if setting == "gpu":
            costs = replace(GPU_LIKE, overhead=costs.overhead)
        pair = self.model_files()
        share = find_model(pair.drafter).shape.size_relative_to(find_model(pair.target).shape) if pair.drafter else DRAFT_SHARE
        return Pipeline(costs, delay_ms, setting == "shared", share)

    def data_directory(self) -> Path:
        if self.data is None:
            raise UsageError("the prompts are missing; name their directory with --data (--help says where to get them)")
        return self.data

    def load_prompts(self, target: TargetModel, indices: range | None = None) -> list[Prompt]:
        return load_prompts(self.data_directory(), self.datasets, indices or range(self.prompts), target)

    def selects(self, dataset: str, index: int, temperature: float) -> bool:
        return dataset in self.datasets and index < self.prompts and temperature in self.temperatures

    def grid_modes(self, default_lookaheads: Sequence[int]) -> list[Mode]:
        """Expand modes by lookahead and client. `off` and blocking with a draft model learn nothing, so they run only cold."""
        has_drafter = self.names.drafter is not None
        modes: list[Mode] = []
        for name in dict.fromkeys("recall" if name == "default" and not has_drafter else name for name in self.modes):
            lookaheads: Sequence[int | None] = (self.lookaheads or default_lookaheads) if name == "blocking" else [None]
            clients = ["cold"] if name == "off" or (name == "blocking" and has_drafter) else self.clients
            modes += [Mode(name, lookahead, client == "warm") for lookahead in lookaheads for client in clients]
        return modes

    def live_modes(self, default_lookaheads: Sequence[int]) -> list[Mode]:
        """Add the modes that only run live to the grid's: adaptive acceptance, and llama.cpp's RPC."""
        grid = self.grid_modes(default_lookaheads)
        modes = [mode for mode in grid if mode == OFF or "exact" in self.acceptance]
        if "adaptive" in self.acceptance:
            modes += [replace(mode, is_adaptive=True) for mode in grid if mode != OFF]
        if self.rpc is not None:
            lookaheads = (self.lookaheads or default_lookaheads) if self.names.drafter else ()
            modes += [Mode("rpc", lookahead) for lookahead in (None, *lookaheads)]
        return modes


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add an option for each field of `Options`."""
    add = parser.add_argument_group("models and files").add_argument
    add("--pair", choices=PAIRS, default="main", help="; ".join(f"{name}: {pair}" for name, pair in PAIRS.items()))
    add("--target", metavar="MODEL", help="a model of your own, instead of a pair")
    add("--drafter", metavar="MODEL", help="the draft model for --target")
    add("--models", type=Path, default=HOME / "models", metavar="DIR", help="GGUF files, reused or made (%(default)s)")
    add("--data", type=Path, metavar="DIR", help=f"a directory with {', '.join(SOURCES.values())}")
    add("--out", type=Path, default=HOME, metavar="DIR", help="recordings, costs, results and the plot (%(default)s)")
    add = parser.add_argument_group("the grid; separate values by commas").add_argument
    for option, names in (("--datasets", DATASETS), ("--modes", MODES), ("--clients", CLIENTS), ("--settings", REPLAYED)):
        add(option, type=names_from(names), default=names, metavar=",".join(names))
    add("--prompts", type=_positive, default=6, metavar="N", help="of each dataset (%(default)s)")
    add("--tokens", type=_positive, default=64, metavar="N", help="of each answer, at most (%(default)s)")
    add("--temperatures", type=_list_of(_not_negative), default="0,0.7", metavar="T,...", help="(%(default)s)")
    add("--delays", type=_list_of(_not_negative), default="0,10,50", metavar="MS,...", help="one way (%(default)s)")
    add("--lookaheads", type=_list_of(_positive), metavar="K,...", help="the sweep of blocking (live 1 to 7, replayed 1 to 31)")
    add = parser.add_argument_group("live").add_argument
    add("--off-tokens", type=_positive, default=24, metavar="N", help="of plain RPC, and of `off` after its first run")
    add("--deterministic", action="store_true", help="start the nodes with --deterministic")
    add("--acceptance", type=names_from(ACCEPTANCE), default="exact", metavar=",".join(ACCEPTANCE), help="(%(default)s)")
    add("--rpc", type=Path, metavar="DIR", help="also run llama.cpp's RPC, whose programs are in DIR")
    add("--pinned", action="store_true", help="one node on one core and the client on another; has its own costs and results")


def names_from(names: Sequence[str]) -> Callable[[str], list[str]]:
    """Return an argument type for some of `names`, separated by commas."""
    return _list_of(_one_of(names))


def _list_of(parse: Callable[[str], Item]) -> Callable[[str], list[Item]]:
    def comma_separated(text: str) -> list[Item]:
        return list(dict.fromkeys(map(parse, text.split(","))))

    return comma_separated


def _one_of(names: Sequence[str]) -> Callable[[str], str]:
    def parse(text: str) -> str:
        if text not in names:
            raise argparse.ArgumentTypeError(f"{text!r} is not one of {', '.join(names)}")
        return text

    return parse


def _positive(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number above 0")
    return int(text)


def _not_negative(text: str) -> float:
    if not 0 <= float(text) < math.inf:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of at least 0")
    return float(text)
