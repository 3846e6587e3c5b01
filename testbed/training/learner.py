"""A model with its optimisers: Muon for the matrices, AdamW for the rest, on a budget of time."""

import json
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Generic, TypeVar

import torch
from safetensors import safe_open
from safetensors.torch import save_file
from torch import Tensor

from testbed.training.muon import Muon
from testbed.training.packing import Batch

Model = TypeVar("Model", bound=torch.nn.Module)
Loss = Callable[[Tensor, Tensor], Tensor]
"""A loss function that maps tokens and weights, both [rows, length], to a scalar."""

_MATRIX_RATE: Final = 0.02
_OTHER_RATE: Final = 0.003
"""Peak learning rates of Muon (weight matrices) and AdamW (all other parameters)."""
_WARMUP: Final = 0.02
_DECAY_FROM: Final = 0.6
"""The shares of the training time at which the warm-up ends and the decay begins."""
_SAVE_EVERY_SECONDS: Final = 150.0


@dataclass
class Progress:
    """Training time, step and token counts, and loss history, saved with each checkpoint."""

    elapsed_seconds: float = 0.0
    num_steps: int = 0
    num_tokens: int = 0
    losses: list[float] = field(default_factory=list)


class Learner(Generic[Model]):
    """A training loop that checkpoints `model` at `path`. Call `resume` before `fit` to continue a run."""

    def __init__(self, model: Model, path: Path, clock: Callable[[], float] = time.monotonic) -> None:
        self.model, self.path, self.clock, self.progress = model, path, clock, Progress()
        named = list(model.named_parameters())
        self.muon = Muon(weight for name, weight in named if _is_matrix(name, weight))
        others = [weight for name, weight in named if not _is_matrix(name, weight)]
        self.adam = torch.optim.AdamW(others, betas=(0.9, 0.95), weight_decay=0.0)

    def fit(self, batches: Iterator[Batch], loss: Loss, minutes: float) -> None:
        """Train for a total of `minutes`, including resumed time, and save checkpoints periodically."""
        self.minimise(((loss(batch.tokens, batch.weights), batch.tokens.numel()) for batch in batches), minutes)

    def minimise(self, losses: Iterator[tuple[Tensor, int]], minutes: float) -> None:
        """Train like `fit`, on an iterator that computes each step's loss and counts its tokens."""
        self.model.train()
        started = saved = self.clock() - self.progress.elapsed_seconds
        while self.progress.elapsed_seconds < 60 * minutes:
            self._step(*next(losses), rate(self.progress.elapsed_seconds / (60 * minutes)))
            now = self.clock()
            self.progress.elapsed_seconds = now - started
            if now - saved > _SAVE_EVERY_SECONDS:
                saved = now
                self.save()
        self.save()

    def save(self) -> None:
        """Write the checkpoint; an interrupted write leaves the old one."""
        fresh = self.path.with_suffix(".fresh")
        save_file(self._tensors(), fresh, metadata={"progress": json.dumps(vars(self.progress))})
        fresh.replace(self.path)

    def resume(self) -> None:
        """Restore weights, optimiser state and progress from the checkpoint, if it exists."""
        if not self.path.exists():
            return
        with safe_open(self.path, framework="pt") as checkpoint:
            tensors = {name: checkpoint.get_tensor(name) for name in checkpoint.keys()}  # noqa: SIM118
            self.progress = Progress(**json.loads(checkpoint.metadata()["progress"]))
        self._restore_adam(tensors)
        with torch.no_grad():
            for name, tensor in self._tensors().items():
                tensor.copy_(tensors[name])

    def _tensors(self) -> dict[str, Tensor]:
        """Return views of all checkpointed model and optimiser tensors, by name."""
        model = {f"model.{name}": weight.detach() for name, weight in self.model.named_parameters()}
        muon = {f"muon.{index}": velocity for index, velocity in enumerate(self.muon.velocity)}
        moments = self.adam.state_dict()["state"]
        adam = {f"adam.{index}.{name}": value for index, state in moments.items() for name, value in state.items()}
        return model | muon | adam

    def _restore_adam(self, tensors: dict[str, Tensor]) -> None:
        """Load AdamW's state, which does not exist before the first step and so cannot be copied in place."""
        state: dict[int, dict[str, Tensor]] = defaultdict(dict)
        for key, tensor in tensors.items():
            kind, _, rest = key.partition(".")
            if kind == "adam":
                index, _, name = rest.partition(".")
                state[int(index)][name] = tensor
        self.adam.load_state_dict({"state": state, "param_groups": self.adam.state_dict()["param_groups"]})

    def _step(self, loss: Tensor, num_tokens: int, relative_rate: float) -> None:
        self.muon.lr = _MATRIX_RATE * relative_rate
        for group in self.adam.param_groups:
            group["lr"] = _OTHER_RATE * relative_rate
        loss.backward()  # type: ignore[no-untyped-call]
        self.muon.step()
        self.adam.step()
        self.model.zero_grad()
        self._note(loss.item(), num_tokens)

    def _note(self, loss: float, num_tokens: int) -> None:
        progress = self.progress
        progress.num_steps += 1
        progress.num_tokens += num_tokens
        progress.losses.append(loss)
        if progress.num_steps % 20 == 0:
            recent = sum(progress.losses[-20:]) / 20
            pace = progress.num_tokens / max(progress.elapsed_seconds, 1e-9)
            minutes = progress.elapsed_seconds / 60
            print(
                f"{minutes:5.1f} min  {progress.num_tokens / 1e6:6.2f} M tokens  loss {recent:.3f}  {pace:.0f}/s",
                flush=True,
            )


def rate(fraction: float) -> float:
    """Return the learning rate relative to its peak after `fraction` of the time: warm-up, plateau, then linear decay."""
    return min(1.0, fraction / _WARMUP, max(0.02, (1 - fraction) / (1 - _DECAY_FROM)))


def _is_matrix(name: str, weight: Tensor) -> bool:
    return weight.ndim == 2 and "embed_tokens" not in name and "lm_head" not in name
