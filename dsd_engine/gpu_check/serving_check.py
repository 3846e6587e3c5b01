"""Runs `serving_script.py` on a device, with the toy model and a random hybrid, and compares each part with the CPU."""

import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from random import Random

import numpy as np
from tokenizers import Tokenizer

from dsd_core.errors import DsdError, OutOfCapacity, StorageFull, UnsupportedModel
from dsd_core.speculation.drafting.vocabulary_ranges import ALIGNMENT, TokenRange
from dsd_engine.gpu_check.random_hybrid import write_random_hybrid
from dsd_engine.gpu_check.serving_script import TEXT_TOKENS, Part, Result, Results, ServingScript, Text
from dsd_engine.llama_cpp.head_source import find_head
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import GgufModel
from dsd_engine.llama_cpp.span import LlamaSpan
from dsd_engine.loader.find import find_model
from dsd_engine.model.interface import Output, Taps, TreeRows, compute_alone
from dsd_engine.model.output_error import TOLERANCE, relative_error, values_of
from dsd_engine.weights import toy_model
from dsd_engine.weights.gguf.draft_heads import HeadPlan, plan_head
from dsd_engine.weights.toy_model.word_problems import DataSplit, problems

SAMPLE_GGUF = f"{toy_model.TARGET_NAME}:Q8_0"
"""A model that tests a llama.cpp device without a download."""
HYBRID_PARTS = (Part.PREFILL, Part.DECODE, Part.ROLLBACK, Part.SESSIONS, Part.SWAP)
PROBLEMS_PER_TEXT = 4


class DeviceFault(DsdError):
    """The device has crashed, or computed wrong results."""


class HeadFault(DeviceFault):
    """The device runs no draft head correctly, but all else works."""


class StepFault(HeadFault):
    """A draft head's batched or trimmed steps are wrong on the device. Nodes notice that too, and run plain steps."""


class GraphFault(DeviceFault):
    """Passes that keep a CUDA graph for each shape are wrong on the device. Nodes notice that too, and keep only one."""


@dataclass(frozen=True, slots=True)
class _Reference:
    """The CPU's results for a whole model."""

    texts: Sequence[Text]
    prefills: Sequence[Output]
    """The logits and taps of each text, from a single frame."""
    tapped_layers: tuple[int, ...]
    with_head: Sequence[Result]


def check_serving(device: str, fallback: str) -> tuple[str, float]:
    """Return the name of the tested device and its largest error. Raises DeviceFault, or another DsdError if it cannot tell.

    `fallback` is the GPU to test if `auto` chooses none, because its driver misreports its memory.
    """
    toy = _find(SAMPLE_GGUF)
    runtime, layers, texts = toy.runtime(device), range(toy.shape.num_layers), _texts()
    if device == "auto" and runtime.device == "cpu":
        runtime = toy.runtime(fallback)
    assert runtime.machine is not None, "a runtime knows its machine"
    cpu, head = runtime.machine.cpu, _toy_head(toy, runtime)
    reference = _reference((runtime.with_head(head) if head else runtime).on_devices([cpu]), texts)
    *earlier, last = layers[:2], layers[2:-2], layers[-2:]
    upstream: Results = {}
    graph_faults: list[str] = []
    for span in earlier:
        upstream = _run(runtime, span, list(Part), reference, upstream, graph_faults)
    results = _run(runtime, last, [part for part in Part if part is not Part.HEAD], reference, upstream, graph_faults)
    errors = [_largest_error(results, reference)]

    with ExitStack() as cleanup:
        hybrid = None
        if not runtime.cutter.quirks.is_early:  # Such a release serves no hybrid on a GPU.
            hybrid = _hybrid_on(runtime, cleanup.enter_context(_temporary_hybrid(toy.shape.vocab_size)))
            errors.append(_check_hybrid(hybrid, texts, graph_faults))

        if head:  # It comes last, so that a fault here means that all else works.
            try:
                results = _run(runtime.with_head(head), last, [Part.HEAD], reference, upstream, graph_faults)
                errors.append(_largest_error(results, reference))
                step_fault = _step_fault(hybrid) if hybrid else ""
            except DeviceFault as fault:
                raise HeadFault(fault.cause) from fault
            if step_fault:
                raise StepFault(f"the draft head is correct, but {step_fault}")
    if graph_faults:
        raise GraphFault(f"all results are correct, but {graph_faults[0]}")
    return runtime.device, max(errors)


def _find(name: str) -> GgufModel:
    model = find_model(name)
    assert isinstance(model, GgufModel), "it is a GGUF model"
    return model


def _texts() -> list[Text]:
    """Return word problems, on which the toy model and its head are sure enough that a fault changes their predictions."""
    tokenizer = Tokenizer.from_file(str(toy_model.TARGET / "tokenizer.json"))
    solved = (f"{problem.prompt} {problem.solution}\n\n" for problem in problems(Random(0), DataSplit.TRAIN))
    return [np.array(tokenizer.encode("".join(islice(solved, PROBLEMS_PER_TEXT))).ids[:TEXT_TOKENS]) for _ in range(2)]


def _toy_head(toy: GgufModel, runtime: GgufRuntime) -> HeadPlan | None:
    with suppress(UnsupportedModel):  # This build of llama.cpp runs no heads.
        return find_head(toy_model.HEAD_NAME, toy, runtime.cutter)
    return None


@contextmanager
def _temporary_hybrid(vocab_size: int) -> Iterator[Path]:
    """Yield the file of a random hybrid, in a directory of its own. Raises StorageFull."""
    with ExitStack() as cleanup:
        try:
            folder = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="dsd-", ignore_cleanup_errors=True))
            write_random_hybrid(path := Path(folder, "hybrid.gguf"), vocab_size)
        except OSError as error:
            raise StorageFull(f"a temporary model cannot be written ({error.strerror})", "free disk space") from error
        yield path


def _hybrid_on(toy: GgufRuntime, path: Path) -> GgufRuntime:
    """Return the runtime of the hybrid at `path` on the devices of `toy`."""
    model = _find(str(path))
    cutter = model.cutter.with_quirks(toy.cutter.quirks)
    return replace(toy, shape=model.shape, weights=model.weights, cutter=cutter, span_root=path.parent)


def _step_fault(hybrid: GgufRuntime) -> str:
    """Load the hybrid's MTP head, which checks its batched and trimmed steps, and return what is wrong with them, or ""."""
    head, size = plan_head(hybrid.weights, hybrid.weights, hybrid.cutter), hybrid.shape.vocab_size
    kept = TokenRange(ALIGNMENT, (size - 1) // ALIGNMENT * ALIGNMENT, size)  # Its vocabulary is too small to have ranges.
    with _blaming("the load of an MTP head"):
        span = hybrid.with_head(replace(head, file=replace(head.file, ranges=(kept,)))).load(range(hybrid.shape.num_layers))
    with closing(span):
        assert span.draft_head is not None, "it was loaded with one"
        return span.draft_head.step_fault or ""


def _check_hybrid(runtime: GgufRuntime, texts: Sequence[Text], graph_faults: list[str]) -> float:
    """Test the hybrid. Unlike the toy's, its second span gets its input in the middle of the graph."""
    assert runtime.machine is not None, "a runtime knows its machine"
    reference, layers = _reference(runtime.on_devices([runtime.machine.cpu]), texts), range(runtime.shape.num_layers)
    try:
        upstream = _run(runtime, layers[:2], HYBRID_PARTS, reference, {}, graph_faults)
        return _largest_error(_run(runtime, layers[2:], HYBRID_PARTS, reference, upstream, graph_faults), reference)
    except DeviceFault as fault:
        raise DeviceFault(f"with a hybrid model, {fault.cause}") from fault


def _reference(cpu: GgufRuntime, texts: Sequence[Text]) -> _Reference:
    with closing(cpu.load(range(cpu.shape.num_layers))) as span:
        span.use_few_cores()
        tapped = span.draft_head.layers if span.draft_head else ()
        prefills = [_prefill(span, text, tapped) for text in texts]
        with_head = ServingScript(span, texts, tapped, {}).run(Part.HEAD) if span.draft_head else []
    return _Reference(texts, prefills, tapped, with_head)


def _prefill(span: LlamaSpan, text: Text, tapped_layers: tuple[int, ...]) -> Output:
    places = np.arange(len(text))
    with closing(span.reserve(len(text))) as kv_cache:
        rows = TreeRows(kv_cache, places + 1, places, places, (), text, None, range(len(text)), Taps(tapped_layers))
        return compute_alone(span, rows)


def _run(
    runtime: GgufRuntime,
    layers: range,
    parts: Sequence[Part],
    reference: _Reference,
    upstream: Results,
    graph_faults: list[str],
) -> Results:
    """Load a span and run parts of the script on it. One span at a time needs the least of a GPU that is nearly full.

    Each load tests the graph keys, and adds to `graph_faults` if the span has to do without them.
    """
    with _blaming("the load of the draft head" if runtime.head else "the load of a span"):
        span = runtime.load(layers)
    if span.graph_fault:
        graph_faults.append(span.graph_fault)
    with closing(span):
        script, results = ServingScript(span, reference.texts, reference.tapped_layers, upstream), {}
        for part in parts:
            with _blaming(part.value):
                results[part] = script.run(part)
    return results


@contextmanager
def _blaming(step: str) -> Iterator[None]:
    """Turn an error into a DeviceFault that names the step, unless the machine is only short of memory or disk."""
    try:
        yield
    except (OutOfCapacity, StorageFull):
        raise
    except DsdError as error:
        raise DeviceFault(f"{step} failed: {error.cause}") from error


def _largest_error(results: Results, reference: _Reference) -> float:
    """Return the largest error of a last span's results. Raises DeviceFault for the first part that is wrong."""
    largest = 0.0
    for part, frames in results.items():
        errors = [_output_error(frame, reference) for frame in frames]
        if part is Part.HEAD:
            errors += map(_draft_error, frames, reference.with_head)
        error = float(np.max(errors))
        if not error <= TOLERANCE:  # NaN is wrong too
            raise DeviceFault(f"the results of {part.value} differ from the CPU's by {error:.0%}")
        largest = max(largest, error)
    return largest


def _output_error(frame: Result, reference: _Reference) -> float:
    """Return the error of a frame's logits or choices, and of its taps, relative to their standard deviation."""
    prefill = reference.prefills[frame.text]
    assert prefill.scores is not None, "a whole model returns logits"
    output, logits = frame.output, prefill.scores[frame.positions]
    if output.samples is not None:  # A near tie may go either way.
        chosen = logits[np.arange(len(logits)), [verdict.choice for verdict in output.samples]]
        return float(((logits.max(axis=1) - chosen) / logits.std(axis=1)).max())
    errors = [relative_error(values_of(output), logits)]
    if output.taps is not None:
        found, expected = (values_of(Output(each.taps, None)) for each in (output, prefill))
        width = found.shape[1] // len(reference.tapped_layers)  # Each layer's states have a scale of their own.
        errors.append(relative_error(found.reshape(-1, width), expected[frame.positions].reshape(-1, width)))
    return float(np.max(errors))


def _draft_error(frame: Result, expected: Result) -> float:
    """Return the largest difference in the head's confidence in a token, up to the first position at which the paths part."""
    choices = {verdict.choice for each in (frame, expected) for verdict in (each.output.samples or ())[-1:]}
    if len(choices) > 1:  # After a near tie, the heads continue different tokens.
        return 0.0
    found_steps, expected_steps = (each.drafts[0].steps if each.drafts else () for each in (frame, expected))
    largest = float(bool(found_steps) != bool(expected_steps))
    for found, wanted in zip(map(dict, found_steps), map(dict, expected_steps), strict=False):
        largest = max(largest, *(abs(found.get(token, 0.0) - wanted.get(token, 0.0)) for token in found | wanted))
        if next(iter(found)) != next(iter(wanted)):
            break
    return largest
