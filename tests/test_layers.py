"""The allowed imports between packages, and the purity of the decision-making core."""

import ast
import re
import subprocess
import sys
import tomllib
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
IMPURE = {
    "_thread", "asyncio", "concurrent", "ctypes", "datetime", "importlib", "io", "locale", "logging", "mmap",
    "multiprocessing", "os", "pathlib", "queue", "random", "sched", "secrets", "select", "selectors", "shutil",
    "signal", "socket", "socketserver", "ssl", "subprocess", "sys", "tempfile", "threading", "time", "urllib",
    "uuid",
}
"""The impure modules of the standard library: clocks, chance, threads, the outside world, and ways around this test."""
CORE = (
    "dsd_core.speculation", "dsd_core.membership", "dsd_core.planning", "dsd_core.errors", "dsd_core.address", "dsd_core.sizes",
    "dsd_core.system.caller_errors", "dsd_core.activations", "dsd_core.prefix_cache", "dsd_core.release",
    "dsd_client.swarm.failover", "numpy",
)  # fmt: skip

PRODUCT = ("dsd_core", "dsd_engine", "dsd_node", "dsd_client", "dsd_launcher")
DEVELOPMENT = ("tests", "testbed", "benchmarks")
SESSIONS = tuple(f"dsd_core.speculation.{module}" for module in ("session", "session_state", "lanes", "schedules"))
RUNNERS = ("dsd_engine.loader", "dsd_engine.llama_cpp", "dsd_engine.pytorch")
NOT_FOR_THE_SDK = ("dsd_client.chat_store", "dsd_client.gateway", "dsd_client.cli")
BACKENDS = (
    "dsd_engine.weights.gguf",
    "dsd_engine.pytorch",
    *(f"dsd_engine.llama_cpp.{module}" for module in ("model", "runtime", "source", "span")),
)
"""Nodes and clients use these only through the protocols of `dsd_engine/model/interface.py`."""


@cache
def imported(source: str, package: str) -> list[str]:
    """Full names of all that a module of `package` imports, wherever in it. `from a import b` counts as a.b."""
    names = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            names += (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = package.split(".")[: len(package.split(".")) - node.level + 1] if node.level else []
            module = ".".join([*base, *([node.module] if node.module else [])])
            names += (f"{module}.{alias.name}" for alias in node.names)
    return names


def is_under(name: str, packages: tuple[str, ...]) -> bool:
    return any(name == package or name.startswith(package + ".") for package in packages)


def impurities(source: str) -> list[str]:
    """Return the imports and calls that a module of the pure core must not have."""
    names = [name for name in imported(source, "dsd_core.speculation") if not is_pure(name)]
    calls = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call) and isinstance(node.func, ast.Name)]
    names += [call.func.id for call in calls if call.func.id in {"__import__", "open", "print", "input", "exec", "eval"}]
    attributes = [ast.unparse(node) for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Attribute)]
    return names + [name for name in attributes if name in {"np.random", "numpy.random"}]


def is_pure(name: str) -> bool:
    top = name.split(".")[0]
    if is_under(name, ("numpy.random",)):
        return False
    return is_under(name, CORE) or (top in sys.stdlib_module_names and top not in IMPURE)


def modules(package: str) -> list[Path]:
    found = sorted((ROOT / package).rglob("*.py"))
    assert found, f"{package} is not where it was"
    return found


def packages_of(path: Path) -> str:
    return ".".join(path.relative_to(ROOT).parent.parts)


PURE = [
    *modules("dsd_core/speculation"), *modules("dsd_core/membership"), *modules("dsd_core/planning"),
    *modules("dsd_core/activations"), ROOT / "dsd_core/errors.py", ROOT / "dsd_core/address.py",
    ROOT / "dsd_core/system/caller_errors.py", *modules("dsd_core/prefix_cache"), ROOT / "dsd_core/release.py",
    *modules("dsd_client/swarm/failover"),
]  # fmt: skip


@pytest.mark.parametrize("path", PURE, ids=lambda path: f"{path.parent.stem}-{path.stem}")
def test_core_decision_modules_are_pure(path: Path) -> None:
    assert impurities(path.read_text("utf-8")) == []


@pytest.mark.parametrize(
    ("package", "forbidden"),
    [
        ("dsd_core", ("dsd_engine", "dsd_node", "dsd_client", "dsd_launcher", *DEVELOPMENT)),
        ("dsd_engine", ("dsd_node", "dsd_client", "dsd_launcher", *DEVELOPMENT, *SESSIONS)),
        ("dsd_node", ("dsd_client", "dsd_launcher", *DEVELOPMENT, *BACKENDS)),
        ("dsd_client", ("dsd_node", "dsd_launcher", *DEVELOPMENT, *BACKENDS)),
        ("dsd_launcher", (*RUNNERS, "dsd_engine.weights.gguf", "dsd_engine.model", *DEVELOPMENT, "torch")),
        ("dsd_engine/model", (*RUNNERS, "dsd_engine.weights.gguf", "dsd_engine.weights.hub")),
        ("dsd_engine/weights/hub", (*RUNNERS, "dsd_engine.weights.gguf", "dsd_engine.model", "torch")),
        ("dsd_engine/weights/gguf", (*RUNNERS, "dsd_engine.model", "torch")),
        ("dsd_engine/llama_cpp", ("dsd_engine.pytorch", "torch")),
        ("dsd_engine/pytorch", ("dsd_engine.llama_cpp", "dsd_engine.weights.gguf")),
        ("testbed/training", ("dsd_node", "dsd_client", "tests", "benchmarks")),
        ("testbed", ("benchmarks", "tests")),
        ("benchmarks", ("tests",)),
    ],
)
def test_packages_import_only_in_the_allowed_direction(package: str, forbidden: tuple[str, ...]) -> None:
    wrong = [
        f"{path.relative_to(ROOT)} imports {name}"
        for path in modules(package)
        for name in imported(path.read_text("utf-8"), packages_of(path))
        if is_under(name, forbidden)
    ]
    assert wrong == []


def test_only_a_llama_cpp_worker_imports_the_code_of_a_worker() -> None:
    """Code that a worker shares with its parent belongs in the backend's ipc/ or native/."""
    worker = ("dsd_engine.llama_cpp.worker",)
    wrong = [
        f"{path.relative_to(ROOT)} imports {name}"
        for package in PRODUCT
        for path in modules(package)
        if not is_under(packages_of(path), worker)
        for name in imported(path.read_text("utf-8"), packages_of(path))
        if is_under(name, worker)
    ]
    assert wrong == []


def test_only_the_tests_of_the_benchmarks_import_them() -> None:
    """Code that a test shares with a benchmark belongs in testbed/. tests/documents checks the benchmarks' commands."""
    others = [path for path in modules("tests") if path.relative_to(ROOT).parts[1] not in ("benchmarks", "documents")]
    sources = {path: source for path in others if "benchmarks" in (source := path.read_text("utf-8"))}
    names = [(path.name, name) for path, source in sources.items() for name in imported(source, packages_of(path))]
    assert [(file, name) for file, name in names if is_under(name, ("benchmarks",))] == []


@pytest.mark.parametrize(
    ("planted", "caught"),
    [
        ("import asyncio", "asyncio"),
        ("def late():\n    import asyncio.events", "asyncio.events"),
        ("from time import monotonic", "time.monotonic"),
        ("import numpy.random", "numpy.random"),
        ("from numpy import random", "numpy.random"),
        ("import numpy as np\nnp.random.rand()", "np.random"),
        ("import torch", "torch"),
        ("from ..wire import codec", "dsd_core.wire.codec"),
        ("from dsd_core import wire", "dsd_core.wire"),
        ("import dsd_client", "dsd_client"),
        ("print(1)", "print"),
        ("__import__('time')", "__import__"),
    ],
)
def test_a_planted_impurity_is_caught(planted: str, caught: str) -> None:
    source = (ROOT / "dsd_core/speculation/session.py").read_text("utf-8")
    assert impurities(source + "\n\n" + planted) == [caught]


def test_pure_imports_are_not_flagged() -> None:
    assert impurities("import math\nfrom . import ids\nfrom .ids import ROOT\nfrom dsd_core.errors import UsageError") == []


def test_a_relative_import_is_resolved() -> None:
    assert list(imported("from . import a\nfrom .b import c\nfrom .. import d", "x.y")) == ["x.y.a", "x.y.b.c", "x.d"]


@pytest.mark.parametrize("package", PRODUCT)
def test_every_package_ships_py_typed(package: str) -> None:
    assert (ROOT / package / "py.typed").exists()
    packaged = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]["setuptools"]["package-data"]
    assert "py.typed" in packaged[package]


def test_only_the_product_is_in_the_wheel() -> None:
    found = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]["setuptools"]["packages"]["find"]
    assert found["include"] == [f"{package}*" for package in PRODUCT]


@pytest.fixture(scope="module")
def imports() -> dict[str, set[str]]:
    """Every name that each module imports, lazily and for type checking too."""
    paths = [path for package in PRODUCT for path in modules(package)]
    return {f"{packages_of(path)}.{path.stem}": set(imported(path.read_text("utf-8"), packages_of(path))) for path in paths}


@pytest.mark.parametrize("depth", [2, None], ids=["folders", "modules"])
def test_there_is_no_import_cycle(imports: dict[str, set[str]], depth: int | None) -> None:
    graph = TopologicalSorter()
    for module, names in imports.items():
        for other in (names | {name.rpartition(".")[0] for name in names}) & imports.keys():
            user, used = (".".join(name.split(".")[:depth]) for name in (module, other))
            if user != used:
                graph.add(user, used)
    order = list(graph.static_order())  # raises CycleError
    assert order.index("dsd_core.errors") < order.index("dsd_client.swarm" if depth else "dsd_client.swarm.client")


def stated_levels(package: str) -> dict[str, int]:
    """Return the line of each part in the table of a package's docstring. The first line is 0."""
    source = (ROOT / package.replace(".", "/") / "__init__.py").read_text("utf-8")
    table = ast.get_docstring(ast.parse(source)).partition("below its own:\n\n")[2].partition("\n\n")[0]
    rows = [line.rpartition("  ")[0].replace(".py", "") for line in table.splitlines()]
    return {part: level for level, row in enumerate(rows) for part in re.findall(r"\w+", row)}


def part_of(name: str, package: str) -> str | None:
    """Return the folder or module directly in `package` that the dotted `name` belongs to."""
    return name.removeprefix(f"{package}.").partition(".")[0] if name.startswith(f"{package}.") else None


@pytest.mark.parametrize("package", ["dsd_client", "dsd_client.gateway", "dsd_engine.llama_cpp"])
def test_a_part_imports_only_the_parts_that_its_package_lists_below_it(imports: dict[str, set[str]], package: str) -> None:
    levels = stated_levels(package)
    assert levels.keys() == {part_of(module, package) for module in imports} - {None, "__init__", "__main__"}
    wrong = []
    for module, names in imports.items():
        user = part_of(module, package)
        for name in names if user in levels else ():
            used = part_of(name, package)
            if used in levels and used != user and levels[used] <= levels[user]:
                wrong.append(f"{module} imports {name}")
    assert wrong == []


def test_the_client_has_no_loose_module() -> None:
    assert sorted(path.name for path in (ROOT / "dsd_client").glob("*.py")) == ["__init__.py", "__main__.py"]


@pytest.mark.faults("commands")
def test_importing_the_sdk_loads_no_store_gateway_or_terminal() -> None:
    program = "import sys; from dsd_client import Client, SyncClient; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, text=True, timeout=120).split()
    assert "dsd_client.sdk.client" in loaded
    assert [name for name in loaded if is_under(name, NOT_FOR_THE_SDK)] == []


def test_no_folder_of_the_sdk_imports_the_store_gateway_or_terminal(imports: dict[str, set[str]]) -> None:
    """The order of the folders would let `sdk/` import the store, and a fresh interpreter shows no lazy import."""
    others = (*NOT_FOR_THE_SDK, "dsd_client.__main__")
    sdk = [module for module in imports if is_under(module, ("dsd_client",)) and not is_under(module, others)]
    assert [(module, name) for module in sdk for name in imports[module] if is_under(name, NOT_FOR_THE_SDK)] == []
