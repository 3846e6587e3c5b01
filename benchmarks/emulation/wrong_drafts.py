"""Record the target's verdicts on rejected drafts, from which a client's draft cache also learns."""

from dataclasses import replace

from benchmarks.emulation.recorded import Thought, WrongDraft
from benchmarks.emulation.thinking_world import ThinkingWorld
from benchmarks.emulation.thoughts import Thoughts, Tokens
from benchmarks.emulation.virtual_time import Cell
from dsd_core.decoding.drafting.recall import DraftCache
from dsd_core.decoding.frames import Verdict
from dsd_core.decoding.ids import TokenId
from dsd_core.decoding.lookahead.streaming import Experience, Streaming
from dsd_core.decoding.prefix import common_prefix

FAR = Cell(3, 50, 0, 3, 0.05)
"""A high-latency pipeline, in which streaming sends the most drafts."""


class _Curious(ThinkingWorld):
    """Evaluates every prefix, including those that cannot be accepted."""

    def _may_stand(self, token: TokenId, thought: Verdict) -> bool:
        return True


def with_drafts(answer: Thought, target: Thoughts, memory: DraftCache, experience: Experience) -> Thought:
    """Return the trace with verdicts on the rejected drafts that streaming sends for it in virtual time."""
    known, asked = dict(answer.after()), dict[Tokens, Verdict]()

    def after(text: Tokens) -> Verdict:
        if text not in known:
            asked[text] = target.after(text)
        return known.get(text) or asked[text]

    world = _Curious(Streaming(experience=experience), FAR, after, len(answer.tokens), memory)
    world.answer(answer.prompt, len(answer.answer))
    drafts = []
    for text, verdict in asked.items():
        shared = common_prefix(answer.tokens, text)
        drafts.append(WrongDraft(shared - len(answer.prompt), text[shared:], verdict))
    return replace(answer, drafts=tuple(drafts))
