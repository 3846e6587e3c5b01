"""Checks the replay: real nodes and a real client answer on three emulated homes, and the same texts are then replayed.

The times of GPUs and links are multiplied by a slowdown, so that the real computation hides in the sleep, and the results are
divided by it. This needs an idle machine.
"""

import json
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import product
from pathlib import Path
from typing import cast

from benchmarks.devices.machines import emulated_machines
from benchmarks.devices.requests import overrun
from benchmarks.devices.settings import slowed
from benchmarks.devices.swarm import swarm
from benchmarks.real_models.model_files import Pair
from benchmarks.real_models.prompts import Prompt
from benchmarks.real_models.quality_answers import SAMPLED_TEMPERATURE
from benchmarks.real_models.quality_batch import Prefix
from benchmarks.real_models.recorded_drafters import Drafter, MissingPosition, TranslatedDrafter
from benchmarks.real_models.recording import Position
from benchmarks.real_models.replay import LINK, MACHINES, PROFILE
from dsd_client.conversation_options import AcceptanceMode
from dsd_core.speculation.drafting.contexts import Candidates
from dsd_core.speculation.ids import TokenId
from dsd_engine.loader.find import find_model
from testbed.emulation.device_time import Gpus

RULES = ("exact", "adaptive")
LIVE_SEED = 0
"""The seed with which a client on an emulated machine samples."""


@dataclass(frozen=True, slots=True)
class LiveSettings:
    """All that a live answer depends on, besides its prompt and rule."""

    pair: Pair
    tolerance: float
    candidates: int
    max_tokens: int
    slowdown: int


@dataclass(frozen=True, slots=True)
class LiveAnswer:
    """An answer in `blocking`. `seconds` run from its first token to its last, without the slowdown."""

    completion: list[TokenId]
    relaxed: int
    seconds: float
    overrun: float
    """The share by which passes took longer than on their GPUs, because the CPU had not finished."""


class LiveAnswers:
    """The answers under one setting, which a file keeps, so that an interrupted run resumes."""

    def __init__(self, path: Path, settings: LiveSettings) -> None:
        self._path = path
        self._settings = settings
        self._saved = json.loads(path.read_text()) if path.exists() else {}

    def get(self, prompt: Prompt, rule: str) -> LiveAnswer | None:
        saved = self._saved.get(self._key(prompt, rule))
        return None if saved is None else LiveAnswer(**saved)

    async def measure(self, prompts: Sequence[Prompt]) -> None:
        """Answer each prompt under both rules, unless that is saved. Each answer has a new client, as in the replay."""
        missing = [each for each in product(prompts, RULES) if self.get(*each) is None]
        if not missing:
            return
        settings, pair = self._settings, self._settings.pair
        target_layers, drafter_layers = (find_model(each).shape.num_layers for each in (pair.target, pair.drafter))
        gpus = Gpus(PROFILE, target_layers, drafter_layers, slowdown=settings.slowdown)
        with emulated_machines(gpus, MACHINES, slowed(LINK, settings.slowdown)) as machines:
            async with swarm(machines, pair.target) as nodes:
                for prompt, rule in missing:
                    async with nodes.user(pair.drafter) as user:
                        request = await user.ask(
                            prompt.tokens,
                            settings.max_tokens,
                            temperature=SAMPLED_TEMPERATURE,
                            speculation="blocking",
                            candidates=settings.candidates,
                            acceptance=cast(AcceptanceMode, rule),
                            tolerance=settings.tolerance,
                            latency_factor=1.0,
                        )
                    seconds = (request.stats["seconds"] - request.ttft_seconds) / settings.slowdown
                    completion = list(map(TokenId, request.token_ids))
                    self._save(prompt, rule, LiveAnswer(completion, request.stats["relaxed"], seconds, overrun(request.decode)))

    def _save(self, prompt: Prompt, rule: str, answer: LiveAnswer) -> None:
        print(f"{prompt.dataset} {prompt.index + 1}, {rule}: {len(answer.completion)} tokens live", file=sys.stderr)
        self._saved[self._key(prompt, rule)] = asdict(answer)
        unfinished = self._path.with_suffix(".part")
        unfinished.write_text(json.dumps(self._saved))
        unfinished.replace(self._path)

    def _key(self, prompt: Prompt, rule: str) -> str:
        return f"{prompt.dataset} {prompt.index} {rule} {self._settings}"


class DraftsAlong:
    """Collects a drafter's candidates for each token of a live answer."""

    temperature = SAMPLED_TEMPERATURE

    def __init__(self, prompt: Prompt, completion: Sequence[TokenId], model: str, drafter: Drafter | TranslatedDrafter) -> None:
        self.prompt = prompt
        self.max_tokens = len(completion)
        self.models: Mapping[str, int] = {model: drafter.rows_per_token}
        self.drafts: list[Candidates] = []
        self._completion = completion
        self._drafter = drafter
        self._tokens = prompt.tokens

    @property
    def is_finished(self) -> bool:
        return len(self.drafts) == self.max_tokens

    @property
    def contexts(self) -> Sequence[tuple[str, Prefix]]:
        return list(product(self.models, self._drafter.contexts(self._tokens)))

    def advance(self, *positions: Position) -> None:
        try:
            candidates = self._drafter.guess(self._tokens, *positions)
        except MissingPosition:
            return
        token = self._completion[len(self.drafts)]
        self._drafter.learn(token)
        self._tokens += (token,)
        self.drafts.append(candidates)
