"""A draft model replayed from a recording, with the real drafter's KV cache bookkeeping and calibration."""

from collections import defaultdict

from benchmarks.emulation.verdicts import Tokens
from benchmarks.real_models.costs import SpanCost
from benchmarks.real_models.recording import DraftScores, RecordedRequest
from dsd_core.decoding.drafting.belief import Sharpness
from dsd_core.decoding.drafting.contexts import Candidates, Contexts
from dsd_core.decoding.drafting.draft_tree import DraftTree


class RecordedDrafter:
    """Implements `Guesser`. `passes` collects what its forward passes would have cost, in seconds.

    A wrong branch that was not recorded borrows the scores of a recorded position of the same request, if possible one that
    follows the same token. So the drafter is about as confident there as anywhere, and a policy cannot spot wrong branches.
    """

    def __init__(self, request: RecordedRequest, cost: SpanCost, sharpness: Sharpness, capacity: int) -> None:
        self.passes: list[float] = []
        self._request = request
        self._cost = cost
        self._sharpness = sharpness
        self._tree = DraftTree(capacity, capacity)
        self._all = list(request.drafts.values())
        self._by_last_token = defaultdict[Tokens, list[DraftScores]](list)
        for path, scores in request.drafts.items():
            self._by_last_token[path[-1:]].append(scores)

    def guess(self, contexts: Contexts, count: int) -> tuple[Candidates, ...]:
        for belief, choice in self._tree.enter(contexts):
            self._sharpness.learn(belief, choice)
        for frame, _ in self._tree.frames():
            self.passes.append(self._cost.seconds(frame))
            for node in frame.nodes:
                if node.wants_verdict:
                    path = tuple(self._tree.stage.path(node.id)[len(self._request.prompt.tokens) :].tolist())
                    self._tree.remember(node.id, self._sharpness.believe(self.scores_after(path).scores(), 1.0))
        return tuple(belief.candidates(count) if belief else () for belief in self._tree.beliefs())

    def scores_after(self, path: Tokens) -> DraftScores:
        """Return the scores after the prompt and `path`. They are the same in every run."""
        if path in self._request.drafts:
            return self._request.drafts[path]
        similar = self._by_last_token.get(path[-1:], self._all)
        return similar[hash(path) % len(similar)]

    def close(self) -> None:
        pass
