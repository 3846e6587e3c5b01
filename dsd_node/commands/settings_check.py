"""`python -m dsd_node.commands.settings_check OPTIONS` exits with the error of a setting of `dsd up`, or with 0."""

from contextlib import suppress
from pathlib import Path

import click

from dsd_core.cli import command
from dsd_core.cli.option_types import MEMORY
from dsd_core.errors import DsdError, OutOfCapacity, UsageError, VocabularyMismatch
from dsd_core.sizes import GIB, format_bytes
from dsd_core.speculation.drafting.cache_file import MAX_DRAFT_CACHE_BYTES, from_bytes
from dsd_engine.llama_cpp.trials.dry_run import require_loadable
from dsd_engine.loader.find import find_model
from dsd_engine.loader.siblings import require_drafter
from dsd_engine.model.tokenizer import vocabulary_hash
from dsd_node.placement.second_model import require_second_model, with_second_model
from dsd_node.placement.serving_plan import ServingPlan, plan_serving
from dsd_node.sizing import Sizing


@click.command()
@click.option("--model", help="The swarm's model, if this machine knows it.")
@click.option("--drafter")
@click.option("--fit", is_flag=True, help="Check that the models fit the memory.")
@click.option("--also")
@click.option("--device", default="auto")
@click.option("--memory", type=MEMORY)
@click.option("--context-length", type=int)
def check(
    model: str | None,
    drafter: str | None,
    fit: bool,
    also: str | None,
    device: str,
    memory: float | None,
    context_length: int | None,
) -> None:
    if drafter and drafter.startswith("recall:"):
        _require_draft_cache(Path(drafter.removeprefix("recall:")), model)
    elif drafter:
        require_drafter(drafter, None)
    if fit:
        _require_fit(model, device, None if memory is None else int(memory * GIB), Sizing(context_length, second_model=also))


def _require_draft_cache(file: Path, model: str | None) -> None:
    try:
        with file.open("rb") as opened:
            content = opened.read(MAX_DRAFT_CACHE_BYTES)  # A larger file then fails its checksum.
    except OSError as error:
        raise UsageError(f"{file} cannot be read ({error.strerror})", "name another draft cache") from None
    with suppress(VocabularyMismatch):  # That is checked after the file's format.
        from_bytes(content, "", 0, str(file))
    if model is None:
        return
    try:
        target = find_model(model)
        vocabulary = vocabulary_hash(target.tokenizer())
    except DsdError:  # Peers may have the model.
        return
    from_bytes(content, vocabulary, target.shape.vocab_size, str(file))


def _require_fit(model: str | None, device: str, memory: int | None, sizing: Sizing) -> None:
    plan = None
    if model:
        with suppress(DsdError):  # Peers may have the model. Otherwise its node says what is wrong.
            plan = plan_serving(model, device, "auto", memory, (), sizing=sizing)
    if plan:
        _ = plan.planner.fitting_spans  # It raises unless some layer fits.
    if sizing.second_model is None:
        return
    require_loadable(find_model(sizing.second_model))
    if plan:
        _require_both(plan, with_second_model(plan))
        return
    stand_in = plan_serving(sizing.second_model, device, "auto", memory, (), sizing=sizing)  # It only measures the device.
    if problem := with_second_model(stand_in).second_problem:
        raise problem


def _require_both(alone: ServingPlan, beside: ServingPlan) -> None:
    """Raise DsdError if the second model does not fit, or if this machine would need another one only because of it."""
    require_second_model(beside)
    if beside.second and alone.fits(alone.all_layers) and not beside.fits(alone.all_layers):
        needs = f"{beside.second.name} needs {format_bytes(beside.reserved)}"
        remedies = "choose a smaller one", "start without --also, and add it once another machine has joined"
        raise OutOfCapacity(f"{needs}, and {alone.source.name} would no longer fit this machine", *remedies)


if __name__ == "__main__":
    command.main(check, "dsd-node")
