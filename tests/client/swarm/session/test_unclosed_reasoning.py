"""Where and how reasoning is closed before the limit, in each format. A script stands in for the session."""

from dataclasses import replace
from itertools import cycle, islice
from types import SimpleNamespace

import pytest

from dsd_client.chat.tools.grammar import completion_grammar
from dsd_client.processing.detokenizer import Detokenizer
from dsd_client.processing.output.output_format import tag_ids
from dsd_client.processing.output.output_structure import OutputStructure
from dsd_client.processing.results import Token
from dsd_client.swarm.session.unclosed_reasoning import ReasoningCloser
from dsd_core.speculation.counts import Counts
from dsd_core.speculation.events import CommittedToken, Origin
from dsd_core.speculation.frames import Verdict
from dsd_core.speculation.sampling.target import Grammar
from dsd_engine.grammar.matcher import Matcher
from tests.client.chat.family_turns import FAMILIES, SCHEMAS, model_of

LIMIT, RESERVE = 1024, 256


class Script:
    """Reasons without end, and writes the next of `replies` after each closing tag that it has not written itself."""

    def __init__(self, model, form, thought, replies):
        self.session, self.asked = SimpleNamespace(counts=Counts()), []
        self._model, self._opens, self._thought = model, form.thoughts.opens, thought
        self._tokens = self._reasoning(is_open=form.is_thinking)
        self._replies, self._written = iter(replies), 0

    def _reasoning(self, *, is_open):
        yield from () if is_open else self._model.tokens(self._opens)
        yield from cycle(self._model.tokens(self._thought))

    async def answer(self, text, count, end_tokens, zones, is_exact, *, is_resumed):
        self.asked.append(count)
        if len(text) > self._written:
            reply = next(self._replies)
            self._tokens = self._reasoning(is_open=False) if reply is None else iter([*reply, *end_tokens])
        tokens = list(islice(self._tokens, count))
        self._written = len(text) + len(tokens)
        yield tuple(CommittedToken(token, Origin.BONUS, Verdict(1, token, 1.0), None) for token in tokens)


async def completed(model, form, thought, *replies, limit=LIMIT):
    """Return the tokens of a completion under the grammar of its tools, and the lengths of its stretches."""
    end = model.tokenizer.eos_token_id
    matcher = Matcher(model.vocabulary, Grammar(completion_grammar(form, tag_ids(model.tokenizer), tools=SCHEMAS), (end,)))
    script, output = Script(model, form, thought, replies), []
    text = Detokenizer(model.tokenizer, model.tokens("the"), marks=form.marks(model.tokenizer))
    structure, target = OutputStructure(form, SCHEMAS), replace(model.target, end_tokens=frozenset({end}))
    closer = ReasoningCloser(script, target, structure, [], output, limit, matcher, None, True, has_drift_budget=False)
    async for committed in closer.tokens():
        output += [Token(each.token, text.push(each.token), each.origin) for each in committed]
    assert (closer.has_closed_at_limit, output[-1].id) == (True, end)
    return [token.id for token in output[:-1]], script.asked


def after_reasoning(model, form, content, calls):
    written = model.tokenizer.decode(model.completion("Hm", content, calls))
    return model.tokens(written.partition(form.thoughts.closes)[2])


@pytest.mark.sampled("grammars")
@pytest.mark.parametrize("name", FAMILIES)
async def test_a_call_or_an_answer_follows_in_every_format(name):
    model = model_of(name)
    form = model.form()
    for content, calls in ("", [("count", {"of": "shells"})]), ("Forty.", []):
        reply = after_reasoning(model, form, content, calls)
        tokens, _ = await completed(model, form, "so it is. ", reply)
        assert model.admits(tokens, form=form)
        assert model.read(tokens, form)[1:] == (content, calls)
        assert LIMIT - RESERVE - 16 <= len(tokens) - len(reply) <= LIMIT - RESERVE


@pytest.mark.sampled("grammars")
@pytest.mark.parametrize("name", FAMILIES)
async def test_a_small_limit_has_no_reasoning_in_any_format(name):
    model = model_of(name)
    form = model.form()
    for content, calls in ("", [("count", {"of": "shells"})]), ("Forty.", []):
        tokens, _ = await completed(model, form, "so it is. ", after_reasoning(model, form, content, calls), limit=RESERVE)
        assert model.admits(tokens, form=form)
        assert model.read(tokens, form) == ("", content, calls)


@pytest.mark.parametrize("thought", ["🙂", "a.\n\n", "ß, 漢 "])
async def test_reasoning_ends_with_a_whole_character_and_if_possible_a_word(thought):
    model = model_of("LFM2.5")
    tokens, _ = await completed(model, model.form(), thought, model.tokens("Forty."))
    before, _, answer = model.tokenizer.decode(tokens).partition("</think>")
    assert (before[-1] in "🙂aß漢", answer) == (True, "Forty.")


async def test_reasoning_that_never_shows_a_whole_character_is_closed_too():
    model = model_of("LFM2.5")
    tokens, _ = await completed(model, model.form(), "\N{REPLACEMENT CHARACTER}", model.tokens("Forty."))
    assert model.read(tokens)[1] == "Forty."


async def test_a_model_that_reasons_once_more_gets_the_header_of_its_answer():
    model = model_of("Inkling")
    tokens, stretches = await completed(model, model.form(), "so it is. ", None, model.tokens("Forty."))
    assert model.read(tokens)[1:] == ("Forty.", [])
    assert stretches[-1] > RESERVE - 16
