"""Proves that no value matches two branches of a `oneOf`, so that a grammar can treat it as an `anyOf`.

Comparing all pairs of branches would take quadratic time. So only those that no tag tells apart are compared.
"""

from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence
from functools import cache
from itertools import chain

from dsd_engine.grammar.cases import Case, Resolver, Schema, kind_of

MAX_TAG_DEPTH = 4
"""The depth of required properties that is searched for a tag."""
FEW_RIVALS = 8
"""With this many rivals for the average branch, comparing them is cheaper than a deeper search for tags."""

Path = tuple[str | None, ...]
"""The names of nested required properties. A final None stands for the names of a closed object's properties."""
Tags = dict[Path, set[Hashable]]
"""The values that a branch allows at each path. Two branches are disjoint if they have a path at which they share nothing."""


def are_disjoint(resolver: Resolver, common: Sequence[Schema], branches: Sequence[Schema]) -> bool:
    """Test whether provably no value matches all of `common` and two of the `branches`."""

    def are_apart(first: int, second: int) -> bool:
        return _is_empty(resolver.cases(*common, branches[first], branches[second]))

    if len(branches) < 2:
        return True
    if not are_apart(0, 1):  # A union without a tag usually shows it here, which saves the search.
        return False
    cases = [resolver.cases(*common, branch) for branch in branches]
    return all(are_apart(*pair) for pair in _rival_pairs(cases))


def _rival_pairs(branches: Sequence[Sequence[Case]]) -> Iterator[tuple[int, int]]:
    """Yield the ascending indices of the pairs of branches that may overlap, judging by their types and tags."""
    objects = [index for index, cases in enumerate(branches) if _are_objects(cases)]
    scalars = [index for index, cases in enumerate(branches) if _are_listed(cases)]
    for family in objects, scalars:
        pairs = _pairs_with_shared_tags([branches[index] for index in family])
        yield from ((family[first], family[second]) for first, second in pairs)
    for index in set(range(len(branches))).difference(objects, scalars):
        yield from ((min(index, other), max(index, other)) for other in range(len(branches)) if other != index)


def _are_objects(cases: Sequence[Case]) -> bool:
    return all(case.kinds == ["object"] for case in cases)


def _are_listed(cases: Sequence[Case]) -> bool:
    return all(case.choices is not None for case in cases)


def _pairs_with_shared_tags(branches: Sequence[Sequence[Case]]) -> Iterator[tuple[int, int]]:
    for depth in range(MAX_TAG_DEPTH + 1):
        rivals = _rivals([_tags(cases, depth) for cases in branches])
        if sum(map(_count, rivals)) <= FEW_RIVALS * len(branches):
            break
    for index, groups in enumerate(rivals):
        yield from ((index, other) for other in set(chain(*groups)) if other > index)


def _rivals(tags: Sequence[Tags]) -> list[list[Collection[int]]]:
    """Return, for each branch, groups of the branches that its most telling tag does not rule out."""
    everyone = range(len(tags))
    holders = defaultdict[tuple[Path, Hashable], list[int]](list)
    num_tagged = defaultdict[Path, int](int)
    for index, own in enumerate(tags):
        for path, values in own.items():
            num_tagged[path] += 1
            for value in values:
                holders[path, value].append(index)

    @cache
    def untagged(path: Path) -> list[int]:
        return [index for index in everyone if path not in tags[index]]

    def rivals_of(index: int) -> list[Collection[int]]:
        # A path that most branches lack rules out few, and listing those for each such path would be quadratic.
        paths = [path for path in tags[index] if 2 * num_tagged[path] > len(tags)]
        options: list[list[Collection[int]]] = [[everyone]]
        for path in paths:
            groups = (holders[path, value] for value in tags[index][path])
            options.append([untagged(path), *(group for group in groups if len(group) > 1)])
        return min(options, key=_count)

    return [rivals_of(index) for index in everyone]


def _count(groups: Iterable[Collection[int]]) -> int:
    return sum(map(len, groups))


def _tags(cases: Sequence[Case], depth: int) -> Tags:
    """Return the tags that all `cases` have, within `depth` levels of required properties."""
    if _are_listed(cases):
        return {(): {(kind_of(choice), choice) for case in cases for choice in case.choices or ()}}
    if not depth or not _are_objects(cases):
        return {}
    tags: Tags = {}
    if all(case.required and not case.patterns and not case.member(None) for case in cases):
        tags[None,] = {name for case in cases for name in case.names}
    for name in cases[0].required:
        if all(name in case.required for case in cases):
            members = [member for case in cases for member in case.member(name)]
            tags |= {(name, *path): values for path, values in _tags(members, depth - 1).items()}
    return tags


def _is_empty(cases: Iterable[Case], depth: int = MAX_TAG_DEPTH) -> bool:
    """Test whether the cases provably allow no value."""
    return all(
        depth and case.kinds == ["object"] and any(_is_empty(case.member(name), depth - 1) for name in case.required)
        for case in cases
    )
