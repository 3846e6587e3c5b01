"""Random token trees with late verdicts and edits, and their comparison with a whole model that prefills each path anew."""

from collections.abc import Sequence
from contextlib import closing, nullcontext
from dataclasses import dataclass

import numpy as np

from dsd_core.wire.hidden import HiddenStates
from dsd_engine.model.interface import SessionKvCache, Span, TreeRows, compute_alone

VOCABULARY, CAPACITY = 90, 320


@dataclass
class Step:
    nodes: list[int]
    parents: list[int]
    freed: list[int]
    keep: int


class RandomClient:
    def __init__(self, random: np.random.Generator) -> None:
        self.random = random
        self.restart([])

    def restart(self, text: Sequence[int]) -> None:
        """Begin a session with a cached prefix."""
        self.tokens, self.tip = [0, *text], len(text)
        self.paths = {node: tuple(range(1, node + 1)) for node in range(len(text) + 1)}

    def text(self, node: int) -> list[int]:
        return [self.tokens[each] for each in self.paths[node]]

    def step(self) -> Step:
        random, before, path = self.random, set(self.paths), self.paths[self.tip]
        kind = random.choice(["edit", "reject", "accept", "ahead"], p=[0.15, 0.25, 0.3, 0.3]) if 0 < len(path) < 180 else "edit"
        if kind == "edit":
            self.tip = (0, *path)[max(0, min(150, len(path)) - int(random.choice([0, 3, 30, 100])))]
        elif kind != "ahead":
            self.tip = int(random.choice(self._below()))
        for _ in range({"edit": random.integers(1, 100), "reject": 1}.get(kind, 0)):
            self.tip = self._add(self.tip)
        for _ in range(random.integers(kind in ("accept", "ahead"), 6)):
            self._add(self._below()[-1] if random.random() < 0.6 else int(random.choice(self._below())))
        return self._step_from(before)

    def _step_from(self, before: set[int]) -> Step:
        self.paths = {node: self.paths[node] for node in sorted({0, *self.paths[self.tip], *self._below()})}
        nodes = [node for node in self.paths if node not in before]
        return Step(nodes, [(0, *self.paths[node])[-2] for node in nodes], sorted(before - set(self.paths)), self.tip)

    def _add(self, parent: int) -> int:
        node = len(self.tokens)
        self.tokens.append(int(self.random.integers(VOCABULARY)))
        self.paths[node] = (*self.paths[parent], node)
        return node

    def _below(self) -> list[int]:
        return [node for node, path in self.paths.items() if node >= self.tip and self.tip in path]

    def rows(self, step: Step, memory: SessionKvCache, hidden: HiddenStates | None) -> TreeRows:
        positions = np.array([len(self.paths[node]) - 1 for node in step.nodes])
        tokens = np.array([self.tokens[node] for node in step.nodes])
        asked = [row for row, node in enumerate(step.nodes) if node >= step.keep]
        nodes, parents = np.array(step.nodes), np.array(step.parents)
        return TreeRows(memory, nodes, parents, positions, step.freed, tokens, hidden, asked, keep=step.keep)


class ChainClient(RandomClient):
    """Sends chains, as clients do to a hybrid: in rounds for a while, then with frames in flight, and now and then a tree."""

    def __init__(self, random: np.random.Generator) -> None:
        super().__init__(random)
        self._in_flight = 0.0

    def step(self) -> Step:
        random, before = self.random, set(self.paths)
        if not 0 < len(self.paths[self.tip]) < 180 or len(self._below()) > 40 or random.random() < 0.04:
            return super().step()
        if random.random() < 0.1:
            self._in_flight = random.choice([0.0, 0.0, 0.7])
        last = self._below()[-1]
        drafts = self.paths[last][len(self.paths[self.tip]) :]
        self.tip = (self.tip, *drafts)[random.integers(len(drafts) + 1)]
        if random.random() >= self._in_flight:
            last = self.tip = self._add(self.tip)
        for _ in range(random.choice([1, 1, 2, 3, 3, 4, 4, 9]) - (last not in before and random.random() < 0.2)):
            last = self._add(last)
        return self._step_from(before)


def prefill(whole: Span, text: Sequence[int], asked: int = 1, memory: SessionKvCache | None = None) -> np.ndarray:
    """Return the logits of the last rows of a text, computed in a new session or in the empty `memory`."""
    places = np.arange(len(text))
    with nullcontext(memory) if memory else closing(whole.reserve(len(text))) as memory:
        rows = TreeRows(memory, places + 1, places, places, (), np.array(text), None, range(len(text) - asked, len(text)))
        return compute_alone(whole, rows).scores


def chain_errors(chain: Sequence[Span], whole: Span, rounds: int, seed: int = 0) -> np.ndarray:
    """Return the largest error of each verdict's logits, while four sessions of a stage take passes in changing groups."""
    random, errors = np.random.default_rng(seed), []
    for span in chain:
        span.preallocate(1 << 30)
    sessions = {ChainClient(random): [span.reserve(CAPACITY) for span in chain] for _ in range(4)}
    for turn in range(rounds):
        if turn % 6 == 0:
            clients = list(random.permutation(list(sessions)))
            groups = [clients[: (split := random.integers(1, 4))], clients[split:]]
        errors += _round(chain, whole, {client: sessions[client] for client in groups[turn % 2]})
        if turn % 5 == 4:  # A session that has just had a frame goes on as a copy, or through the prefix cache.
            client = groups[turn % 2][0]
            sessions[client] = [
                _renewed(span, memory, client, turn // 5 % 3) for span, memory in zip(chain, sessions[client], strict=True)
            ]
            client.restart(client.text(client.tip))
    for memories in sessions.values():
        for memory in memories:
            memory.close()
    return np.array(errors)


def _renewed(span: Span, memory: SessionKvCache, client: RandomClient, way: int) -> SessionKvCache:
    path = client.paths[client.tip]
    span.keep(memory, path)
    if way == 0:
        with closing(memory):
            return span.copy(memory, range(1, len(path) + 1), CAPACITY)
    if way == 1:
        span.pool.swap_out(memory)
    span.resume(memory, len(path), CAPACITY)
    return memory


def logit_errors(chain: Sequence[Span], whole: Span, rounds: int, seed: int = 0) -> np.ndarray:
    """Return the largest error of each verdict's logits, while sessions open, grow, and go through the prefix cache."""
    random, errors = np.random.default_rng(seed), []
    sessions: dict[RandomClient, list[SessionKvCache]] = {}
    cached = None
    for turn in range(rounds):
        if turn < 2:
            sessions[RandomClient(random)] = [span.reserve(CAPACITY) for span in chain]
        client = next(iter(sessions))
        path, text = client.paths[client.tip], client.text(client.tip)
        if turn == 3:
            sessions[twin := RandomClient(random)] = [
                span.copy(memory, path, CAPACITY) for span, memory in zip(chain, sessions[client], strict=True)
            ]
            twin.restart(text)
        elif turn == 6:
            for span, memory in zip(chain, sessions[client], strict=True):
                span.grow(memory, 4096)
        elif turn > 3 and turn % 3 == 1:
            cached = client, text, sessions.pop(client)
            for span, memory in zip(chain, cached[2], strict=True):
                span.keep(memory, path)
                if turn % 2 == 0:
                    span.pool.swap_out(memory)
        elif cached:
            (client, text, memories), cached = cached, None
            client.restart(text[: max(1, len(text) - int(random.choice([0, 6])))])
            for span, memory in zip(chain, memories, strict=True):
                span.resume(memory, client.tip, CAPACITY)
            sessions[client] = memories
        errors += _round(chain, whole, sessions)
    for memories in [*sessions.values(), cached[2] if cached else []]:
        for memory in memories:
            memory.close()
    return np.array(errors)


def _round(chain: Sequence[Span], whole: Span, sessions: dict[RandomClient, list[SessionKvCache]]) -> list[float]:
    steps = {client: client.step() for client in sessions}
    hidden, errors = dict.fromkeys(sessions), []
    for place, span in enumerate(chain):
        batch = [client.rows(step, sessions[client][place], hidden[client]) for client, step in steps.items()]
        outputs = dict(zip(sessions, [output for group in span.compute(batch) for output in group], strict=True))
        assert not [output for output in outputs.values() if isinstance(output, Exception)]
        hidden = {client: output.hidden for client, output in outputs.items()}
    for client, step in steps.items():
        asked, expected = [node for node in step.nodes if node >= step.keep], {}
        for node, logits in zip(asked[::-1], outputs[client].scores[::-1], strict=True):
            if node not in expected:
                tail = client.paths[node][-len(asked) :]
                expected |= zip(tail, prefill(whole, client.text(node), len(tail)), strict=True)
            errors.append(float(abs(logits - expected[node]).max()))
    return errors
