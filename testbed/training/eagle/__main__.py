"""Trains the embedded target's EAGLE-3 head: `python -m testbed.training.eagle STAGE`.

Run the stages in order: traces, train, export, evaluate. They share one working directory. `train` resumes from its checkpoint,
and `export` may be run meanwhile. Budgets are CPU time.
"""

import argparse
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random

import torch
from torch import Tensor

from dsd_engine.weights.toy_model import DRAFTER, HEAD, TARGET
from testbed.training.corpus import Difficulty, gsm8k, library_functions, made_up
from testbed.training.eagle.export import export_head
from testbed.training.eagle.head import EagleHead
from testbed.training.eagle.traces import Trace, generate_traces, load_traces, save_traces
from testbed.training.figures import acceptance
from testbed.training.learner import Learner
from testbed.training.shapes import load_model
from testbed.training.vocabulary import load_tokenizer

PROMPTS_PER_BATCH, TRACES_PER_STEP = 96, 12
MAX_PROMPT_TOKENS, NEW_TOKENS = 128, 128
FUNCTIONS, MADE_UP = 800, 800
"""The numbers of Python and synthetic prompts that are mixed with GSM8K's."""
EVALUATED_PROMPTS, EVALUATED_STEPS = 100, 5


def traces_stage(options: argparse.Namespace) -> None:
    rng, tokenizer, target = Random(0), load_tokenizer(TARGET), load_model(TARGET)
    documents = gsm8k(options.gsm8k) + rng.sample(library_functions(), FUNCTIONS)
    documents += [made_up(rng, Difficulty(drills=0.0)) for _ in range(MADE_UP)]
    rng.shuffle(documents)
    encoded = (tokenizer.encode(document.prompt).ids for document in documents)
    prompts = sorted((prompt for prompt in encoded if len(prompt) <= MAX_PROMPT_TOKENS), key=len)
    batches = [prompts[start : start + PROMPTS_PER_BATCH] for start in range(0, len(prompts), PROMPTS_PER_BATCH)]
    rng.shuffle(batches)
    traces: list[Trace] = []
    while batches and time.process_time() < 60 * options.minutes:
        traces += [trace for trace in generate_traces(target, batches.pop(), NEW_TOKENS) if len(trace.outputs)]
        tokens = sum(len(trace.outputs) for trace in traces)
        print(f"{time.process_time() / 60:5.1f} min  {len(traces)} completions  {tokens} tokens", flush=True)
    options.work.mkdir(parents=True, exist_ok=True)
    save_traces(traces, options.work / "traces.safetensors")


def train_stage(options: argparse.Namespace) -> None:
    learner, traces = _resume(options.work)
    rng = Random(learner.progress.num_steps)

    def losses() -> Iterator[tuple[Tensor, int]]:
        while True:
            rng.shuffle(traces)
            for start in range(0, len(traces), TRACES_PER_STEP):
                batch = traces[start : start + TRACES_PER_STEP]
                tokens = sum(len(trace.outputs) for trace in batch)
                yield torch.stack([learner.model.loss(trace) for trace in batch]).sum() / tokens, tokens

    learner.minimise(losses(), options.minutes)


def export_stage(options: argparse.Namespace) -> None:
    export_head(_resume(options.work)[0].model, options.out)


@torch.no_grad()
def evaluate_stage(options: argparse.Namespace) -> None:
    """Print how often each draft step's first candidate is right after the right tokens, and the same for the drafter."""
    head, tokenizer = _resume(options.work)[0].model, load_tokenizer(TARGET)
    prompts = [tokenizer.encode(document.prompt).ids for document in gsm8k(options.gsm8k)[:EVALUATED_PROMPTS]]
    traces = generate_traces(load_model(TARGET), prompts, NEW_TOKENS)
    hits: list[list[bool]] = [[] for _ in range(EVALUATED_STEPS)]
    for prompt, trace in zip(prompts, traces, strict=True):
        for step, logits in enumerate(head.draft_logits(trace, EVALUATED_STEPS)):
            hits[step] += (head.d2t[logits[:-1].argmax(-1)] == trace.tokens[len(prompt) + step + 1 :]).tolist()
    print("head, by step:", ", ".join(f"{sum(each) / len(each):.3f}" for each in hits), f"({len(hits[0])} tokens)")
    pairs = [(prompt, trace.tokens[len(prompt) :].tolist()) for prompt, trace in zip(prompts, traces, strict=True)]
    print(f"drafter: {acceptance(load_model(DRAFTER), pairs).share:.3f}")


def _resume(work: Path) -> tuple[Learner[EagleHead], list[Trace]]:
    torch.manual_seed(0)
    traces = load_traces(work / "traces.safetensors")
    learner = Learner(EagleHead(load_model(TARGET), traces), work / "head.safetensors", time.process_time)
    learner.muon.dtype = torch.float32  # Many CPUs only emulate bfloat16.
    learner.resume()
    return learner, traces


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    stages = {"traces": traces_stage, "train": train_stage, "export": export_stage, "evaluate": evaluate_stage}
    parser.add_argument("stage", choices=stages)
    parser.add_argument("--gsm8k", type=Path, help="GSM8K's training set for traces, or its test set for evaluate.")
    parser.add_argument("--work", type=Path, default=Path("build/eagle"), help="Directory for traces and checkpoints.")
    parser.add_argument("--minutes", type=float, default=10.0, help="CPU time of the stage, including resumed runs.")
    parser.add_argument("--out", type=Path, default=HEAD, help="The GGUF file to export.")
    options = parser.parse_args()
    if options.stage in ("traces", "evaluate") and options.gsm8k is None:
        parser.error(f"{options.stage} needs --gsm8k")
    torch.set_flush_denormal(True)  # The tails of sharp distributions would slow every matrix product down.
    stages[options.stage](options)


if __name__ == "__main__":
    main()
