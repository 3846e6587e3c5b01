"""Large unions and many linked definitions compile in linear time, and are enforced like small ones."""

import json
import random
from itertools import combinations

import pytest

from dsd_core.errors import UsageError
from dsd_core.speculation.sampling.target import Grammar
from dsd_engine.grammar import json_syntax, one_of
from dsd_engine.grammar import matcher as matcher_module
from dsd_engine.grammar.cases import Resolver
from dsd_engine.grammar.json_syntax import JsonSyntax
from dsd_engine.grammar.matcher import Matcher
from dsd_engine.grammar.normalize import normalize
from dsd_engine.grammar.rules import Rules, joined_grammar
from tests.engine.grammar.masks import allowed_ids
from tests.engine.grammar.test_matcher import ENDS, VOCABULARY, tokens

TEXT = {"type": "string"}


def record(members, required=None, **more):
    return {"type": "object", "properties": members, "required": list(members) if required is None else required, **more}


def union(branch):
    return lambda count: {"oneOf": [branch(n) for n in range(count)]}


def linked(count, reference="#/$defs/D{}"):
    def link(n):
        return {"anyOf": [{"$ref": reference.format(n % count)}, {"type": "null"}]}

    def definition(n):
        members = {f"name_{n}": TEXT, "next": link(n + 1), "other": link(3 * n + 2), "size": {"type": "integer"}}
        return record(members, [], **{"$anchor": f"D{n}"})

    return {"$defs": {f"D{n}": definition(n) for n in range(count)}, "$ref": "#/$defs/D0"}


def chain(depth, last):
    return last if depth == 0 else {"next": chain(depth - 1, last)}


SCHEMAS = {
    "tag": union(lambda n: record({"kind": {"const": f"k{n}"}, "x": TEXT, f"y{n}": TEXT})),
    "tag with a default": union(lambda n: record({"kind": {"const": n}, f"y{n}": TEXT}, [f"y{n}"])),
    "nested tag": union(lambda n: record({"head": record({"version": {"const": 1}, "kind": {"enum": [n, -n - 1]}})})),
    "key as a tag": union(lambda n: record({f"k{n}": TEXT}, additionalProperties=False) if n % 3 else {"const": n}),
    "definitions": linked,
    "anchors": lambda count: linked(count, "#D{}"),
}


def compiled(schema, flexible=False):
    rules = Rules()
    rules.add("start", JsonSyntax(rules, flexible=flexible).document(schema))
    return Matcher(VOCABULARY, Grammar(rules.joined(), ENDS))


def admits(matcher, value):
    path = tokens(json.dumps(value))
    masks = [allowed_ids(matcher, path[:length]) for length in range(len(path) + 1)]
    return masks[-1] is not None and ENDS[0] in masks[-1]


@pytest.mark.parametrize("name", [name for name in SCHEMAS if name != "anchors"])
def test_four_times_the_schema_takes_four_times_the_steps(name, monkeypatch):
    steps = []
    monkeypatch.setattr(Resolver, "spend", lambda self, count: steps.append(count))

    def steps_for(count):
        steps.clear()
        JsonSyntax(Rules(), flexible=False).document(SCHEMAS[name](count))
        return sum(steps)

    assert steps_for(60) < 4.5 * steps_for(15)


@pytest.mark.faults("grammars")
@pytest.mark.parametrize("flexible", [False, True], ids=["answer", "arguments"])
@pytest.mark.parametrize(
    ("name", "count", "valid", "invalid"),
    [
        ("tag", 500, {"kind": "k499", "x": "a", "y499": "b"}, {"kind": "k499", "x": "a", "y498": "b"}),
        ("tag with a default", 500, {"kind": 7, "y7": "a"}, {"y7": "a"}),
        ("nested tag", 500, {"head": {"version": 1, "kind": -500}}, {"head": {"version": 1, "kind": 500}}),
        ("key as a tag", 500, {"k499": "a"}, {"k499": "a", "k1": "a"}),
        ("definitions", 1000, chain(70, {"name_70": "a"}), chain(70, {"name_70": 1})),
        ("anchors", 1000, chain(3, {"name_3": "a"}), chain(3, {"name_3": 1})),
    ],
    ids=list(SCHEMAS),
)
def test_a_large_schema_is_enforced_also_on_the_stack_that_windows_allows(name, count, valid, invalid, flexible, monkeypatch):
    monkeypatch.setattr(matcher_module, "MAX_STACK_MIB", 255)
    matcher = compiled(SCHEMAS[name](count), flexible)
    assert (admits(matcher, valid), admits(matcher, invalid)) == (True, False)


def test_a_grammar_that_could_overflow_that_stack_is_refused(monkeypatch):
    monkeypatch.setattr(matcher_module, "MAX_STACK_MIB", 255)
    rules = "".join(f"r{n}: {'(' * 25}r{n + 1}{')' * 25}\n" for n in range(9000))
    with pytest.raises(UsageError, match="too many parts"):
        Matcher(VOCABULARY, Grammar(joined_grammar({"lark_grammar": f'start: r0\n{rules}r9000: "a"'}), ENDS))


def test_postponed_definitions_are_enforced(monkeypatch):
    monkeypatch.setattr(json_syntax, "MAX_DEPTH", 2)
    matcher = compiled(linked(9))
    assert [admits(matcher, chain(7, {"name_7": name})) for name in ("a", 1)] == [True, False]


def test_one_repeated_tag_among_many_is_refused():
    branches = SCHEMAS["tag"](40)["oneOf"]
    with pytest.raises(UsageError, match="may match several branches"):
        normalize({"oneOf": [*branches, record({"kind": {"enum": ["new", "k17"]}})]})


def test_the_pairs_that_tags_rule_out_are_disjoint(monkeypatch):
    def branch(chance, depth=2):
        if not depth or chance.random() < 0.2:
            return {"enum": chance.sample([1, True, "1", 2, None], chance.randint(1, 2))} if chance.random() < 0.8 else TEXT
        members = {name: branch(chance, depth - 1) for name in "abc" if chance.random() < 0.7}
        required = [name for name in members if chance.random() < 0.8]
        return record(members, required, additionalProperties=chance.random() < 0.5)

    monkeypatch.setattr(one_of, "FEW_RIVALS", 0)
    num_ruled_out = 0
    for seed in range(40):
        chance = random.Random(seed)
        branches, resolver = [normalize(branch(chance)) for _ in range(6)], Resolver({})
        rivals = set(one_of._rival_pairs([resolver.cases(each) for each in branches]))
        for first, second in set(combinations(range(6), 2)) - rivals:
            assert one_of._is_empty(resolver.cases(branches[first], branches[second])), seed
            num_ruled_out += 1
    assert num_ruled_out > 30
