"""Finds the test files that use a file, directly or through other support modules. It reads their text, and imports nothing."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterator
from functools import cache
from pathlib import Path

SUPPORT_FOLDERS = ("tests/", "testbed/", "benchmarks/")
PACKAGES = "|".join(folder.removesuffix("/") for folder in SUPPORT_FOLDERS)
DOTTED_NAME = re.compile(rf"\b(?:{PACKAGES})(?:\.\w+)+")
"""A module in an import or in a string, as for `python -m`."""
FROM_IMPORT = re.compile(rf"\bfrom ((?:{PACKAGES})[\w.]*) import (\([^)]*|.*)")
QUOTED_FILE = re.compile(r"""([\w.-]+\.\w+)["']""")
FIXTURE_PLUGINS = {"tests.releases": re.compile(r"\breleased\b"), "tests.virtual_gpu": re.compile(r"\b(session_)?rig\b")}
"""The plugins of tests/conftest.py that act only through their fixtures, and the names of those."""
ZYGOTE = Path("tests/zygote.py")
"""Its strings name the programs that it can fork, but it runs only those that a test starts."""


def tests_using(paths: Collection[Path], root: Path) -> set[Path]:
    """Return the test files that depend on one of `paths`, which may be deleted. All paths are relative to `root`."""
    if not paths:
        return set()
    modules, users = _modules_and_users(root)
    reached, pending = set(), list(paths)
    for path in paths:
        is_support_file = path.parts[0] == "tests" and not _is_test(path) and path.suffix != ".md"
        is_imported = path.suffix == ".py" and bool(users[path])
        if is_support_file and not is_imported:  # A module opens data or a script by its name, or finds it in its folder.
            pending += users[Path(path.name)] | _neighbours(path, modules)
    while pending:
        if (path := pending.pop()) not in reached:
            reached.add(path)
            pending += users[path]
    return {path for path in reached.intersection(modules) if _is_test(path)}


@cache
def _modules_and_users(root: Path) -> tuple[list[Path], defaultdict[Path, set[Path]]]:
    """Return all modules, and those that use each path directly. Reading them takes a second."""
    modules = [file.relative_to(root) for folder in SUPPORT_FOLDERS for file in (root / folder).rglob("*.py")]
    users = defaultdict(set)
    for module in modules:
        for used in _used_by(module, (root / module).read_text("utf-8")):
            users[used].add(module)
    return modules, users


def _is_test(path: Path) -> bool:
    return path.match("test_*.py")


def _used_by(module: Path, text: str) -> Iterator[Path]:
    """Yield the paths that a module may import, and the bare names of the files that it quotes. Many of them do not exist."""
    if module == ZYGOTE:
        text = re.sub(r'"[^"\n]*"', "", text)
    for plugin in FIXTURE_PLUGINS:
        text = text.replace(f'"{plugin}"', "")
    names = DOTTED_NAME.findall(text) + [plugin for plugin, fixture in FIXTURE_PLUGINS.items() if fixture.search(text)]
    for package, imported in FROM_IMPORT.findall(text):
        names += [f"{package}.{name}" for name in re.findall(r"\w+", imported)]
    for name in names:
        path = Path(*name.split("."))
        for each in (path, *path.parents[:-1]):
            yield from (each.with_suffix(".py"), each / "__init__.py")
    for name in re.findall(rf"""["']({DOTTED_NAME.pattern})["']""", text):
        yield Path(*name.split("."), "__main__.py")
    for name in QUOTED_FILE.findall(text):
        if not _is_test(Path(name)):
            yield from (Path(name), module.with_name(name))
    if _is_test(module):
        yield from (folder / "conftest.py" for folder in module.parents[:-1])


def _neighbours(path: Path, modules: list[Path]) -> set[Path]:
    """Return the modules of the nearest folder that has tests. The top folder has no data of its own."""
    for folder in path.parents[:-2]:
        neighbours = {module for module in modules if module.parent == folder}
        if any(map(_is_test, neighbours)):
            return neighbours
    return set()
