"""Rejected drafts leave no trace in masks, penalties, stop strings, reasoning or the decoded text."""

import random
from dataclasses import dataclass
from functools import partial
from string import ascii_lowercase

import numpy as np
import pytest
import pytest_asyncio
from llguidance import LLParserLimits

from dsd_client import SamplingParams
from dsd_core.errors import UsageError
from dsd_core.speculation.drafting.guessers import MultiStep
from dsd_core.speculation.events import DraftedToken
from dsd_engine.drafters.local import LocalDrafter
from dsd_engine.grammar.matcher import Matcher
from dsd_engine.grammar.schema import joined_grammar
from dsd_engine.grammar.vocabulary import read_vocabulary
from dsd_engine.model.compute_thread import ComputeThread
from dsd_engine.model.sampler import SampleRequest
from tests.client.chats import chat_answer
from tests.client.gateway.scripted import scripted_model
from tests.conftest import swarm_of
from tests.engine.grammar.masks import allowed_ids
from tests.scale import count
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.faults("grammars")

TYPES = [{"const": "c"}, {"const": 3}, {"enum": [3, True]}, {"type": "boolean"}, {"type": "string", "maxLength": 3}]
STOP = "zq"
TRAPS = [STOP, "</think>", "<tool_call>", "🙂"]
"""Texts that would change the rest of an answer if a reader kept them. The last has several tokens."""
MODES = [{"speculation": "streaming"}, {"speculation": "blocking", "lookahead": 7}]
CONFIDENCE = 0.95


class HostileDrafts:
    """A drafter that often follows the target's `answer`, and otherwise drafts other branches of the grammar, or traps."""

    def __init__(self, tokenizer):
        self.answer, self.chance = [], random.Random(0)
        self.vocabulary = read_vocabulary(tokenizer, len(tokenizer))
        self.traps = [tokenizer.encode(text, add_special_tokens=False) for text in TRAPS]
        self.thread = ComputeThread("drafter")

    async def open(self, rule, capacity):
        matcher = Matcher(self.vocabulary, rule.grammar) if rule.grammar else None
        return LocalDrafter("hostile", lambda: MultiStep(HostileGuesser(self, matcher, rule.answer_at)), self.thread)


@dataclass
class HostileGuesser:
    drafts: HostileDrafts
    matcher: Matcher | None
    answer_at: int

    def guess(self, contexts, count):
        paths = [[*contexts.trunk[self.answer_at :], *tail] for tail in contexts.tails]
        return tuple(tuple(DraftedToken(token, CONFIDENCE) for token in self._next_tokens(path)[:count]) for path in paths)

    def close(self):
        pass

    def _next_tokens(self, path):
        answer, chance = self.drafts.answer, self.drafts.chance
        right = answer[len(path) : len(path) + 1] if path == answer[: len(path)] else []
        if not right and chance.random() < 0.5:  # The last token of a rejected branch is the one whose state lingers.
            return []
        begun = [trap[at] for trap in self.drafts.traps for at in range(1, len(trap)) if path[-at:] == trap[:at]]
        wrong = [*begun, chance.choice(self.drafts.traps)[0]]
        allowed = allowed_ids(self.matcher, np.array(path, np.int64)) if self.matcher else None
        if allowed is not None:
            others = [token for token in allowed.tolist() if token not in right]
            wrong = [token for token in wrong if token in others] + chance.sample(others, min(2, len(others)))
        return list(dict.fromkeys([*right, *wrong] if chance.random() < 0.5 else [*wrong, *right]))


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def hostile(tmp_path_factory):
    """A client whose model can reason and call tools, and its drafter."""
    model = scripted_model(tmp_path_factory.mktemp("hostile"))
    drafts = HostileDrafts(model.tokenizer)
    async with swarm_of(model) as swarm, swarm_client(swarm.addresses, str(model), drafts) as client:
        yield client, drafts
    drafts.thread.close()


def random_sampling(chance, tokenizer):
    """Return sampling that avoids white space, which every branch of a grammar allows."""
    spaces = tuple((token, -50.0) for text in " \n" for token in tokenizer.encode(text, add_special_tokens=False))
    penalties = {"repetition_penalty": 1.3, "frequency_penalty": 0.7, "presence_penalty": 0.5}
    options = chance.choice([{}, penalties, {**penalties, "penalty_window": 4}])
    return SamplingParams(temperature=chance.choice([0.0, 1.0]), seed=chance.randrange(1000), logit_bias=spaces, **options)


def random_object(chance):
    members = dict(zip("nmu", chance.sample(TYPES, 3), strict=True))
    return {"type": "object", "properties": members, "required": list(members), "additionalProperties": False}


def with_tool(chance):
    tool = {"type": "function", "function": {"name": "go", "parameters": random_object(chance)}}
    return {"tools": [tool], "tool_choice": "required", "template": {"at_once": True}}


def with_schema(chance):
    schema = {"type": "array", "items": random_object(chance), "minItems": 1, "maxItems": 2}
    return {"schema": schema, "template": {"enable_thinking": True, "reasoning_budget": chance.randint(1, 12)}}


def with_reasoning_and_stop(chance):
    return {"stop": [STOP], "template": {"enable_thinking": chance.random() < 0.5, "reasoning_budget": 20}}


def content_of(answer):
    calls = [(call.name, call.arguments) for call in answer.calls]
    return [token.id for token in answer.result.tokens], answer.text, answer.thoughts, calls, answer.result.finish_reason


@pytest.mark.parametrize("request_of", [with_tool, with_schema, with_reasoning_and_stop], ids=lambda kind: kind.__name__)
async def test_an_answer_is_the_same_with_and_without_hostile_drafts(hostile, request_of):
    (client, drafts), accepted, rejected = hostile, 0, 0
    for seed in range(count(1, 8, 200)):
        chance = drafts.chance = random.Random(seed)
        request = {"max_tokens": 60, "sampling": random_sampling(chance, client.target.tokenizer), **request_of(chance)}
        plain = await chat_answer(client, "Go.", speculation="off", **request)
        drafts.answer = [token.id for token in plain.result.tokens]
        for mode in MODES:
            drafted = await chat_answer(client, "Go.", **mode, **request)
            assert content_of(drafted) == content_of(plain), (seed, mode)
            accepted += drafted.stats.accepted
            rejected += drafted.stats.drafted - drafted.stats.accepted
    assert min(accepted, rejected) > 0


DEAD_END = joined_grammar({"lark_grammar": 'start: /[0-9]{4}/ ("a" /[0-9]{4}/ | "b" never)\nnever: never "c"'})


async def test_a_draft_into_a_dead_end_does_not_fail_the_request(hostile):
    client, drafts = hostile
    chosen, other = client.target.tokenizer.convert_tokens_to_ids(["a", "b"])
    request = {"grammar": DEAD_END, "sampling": SamplingParams(logit_bias=((other, -100.0),))}
    plain = await client.generate("Go.", speculation="off", **request)
    drafts.answer = [other if token.id == chosen else token.id for token in plain.tokens]
    for seed in range(4):
        drafts.chance = random.Random(seed)
        drafted = await client.generate("Go.", **MODES[1], **request)
        assert (drafted.text, drafted.stats.reroutes) == (plain.text, 0)


@pytest.mark.parametrize("mode", [{"speculation": "off"}, *MODES], ids=lambda mode: mode["speculation"])
async def test_a_dead_end_that_the_target_chooses_is_blamed_on_the_grammar(hostile, mode):
    client, _ = hostile
    sampling = SamplingParams(logit_bias=((client.target.tokenizer.convert_tokens_to_ids("b"), 100.0),))
    with pytest.raises(UsageError, match="allows nothing; change it"):
        await client.generate("Go.", grammar=DEAD_END, sampling=sampling, **mode)


@pytest.mark.parametrize("mode", [{"speculation": "off"}, *MODES], ids=lambda mode: mode["speculation"])
async def test_a_mask_beyond_the_limits_is_blamed_on_the_grammar(hostile, mode, monkeypatch):
    client, _ = hostile
    monkeypatch.setattr("dsd_engine.grammar.matcher.LIMITS", LLParserLimits(verbose_errors=False, max_items_in_row=20))
    choices = " | ".join(f'/[0-9]/ "{letter}"' for letter in ascii_lowercase)
    grammar = joined_grammar({"lark_grammar": f"start: /[a-z]{{12}}/ ({choices})"})
    with pytest.raises(UsageError, match=r"cannot be enforced.*change it"):
        await client.generate("Go.", grammar=grammar, **mode)


async def test_a_rejected_draft_whose_mask_is_beyond_the_limits_does_not_fail_the_request(hostile, monkeypatch):
    (client, drafts), refused = hostile, []
    chosen, other = client.target.tokenizer.convert_tokens_to_ids(["a", "b"])
    grammar = joined_grammar({"lark_grammar": "start: /[0-9]{4}[ab][0-9]{4}/"})
    request = {"grammar": grammar, "sampling": SamplingParams(logit_bias=((other, -100.0),))}
    plain = await client.generate("Go.", speculation="off", **request)
    drafts.answer = [other if token.id == chosen else token.id for token in plain.tokens]

    def limited_mask(matcher, path):
        if other in path[:]:
            refused.append(path)
            raise UsageError("the schema cannot be enforced")
        return matcher.mask(path)

    def request_of(sampler, histories, mask, skips_refuted, head_depth):
        """Sample the refuted drafts too, as a stage must if their parent came in an earlier frame."""
        return SampleRequest(sampler, histories, partial(limited_mask, mask.__self__), False, head_depth)

    monkeypatch.setattr("dsd_node.stage.batch.SampleRequest", request_of)
    for seed in range(4):
        drafts.chance = random.Random(seed)
        drafted = await client.generate("Go.", **MODES[1], **request)
        assert (drafted.text, drafted.stats.reroutes) == (plain.text, 0)
    assert refused
