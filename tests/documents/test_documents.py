"""Every command of ours and every program in the documents is run; those that need a hub or a daemon are parsed."""

import asyncio
import io
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr
from importlib import import_module
from itertools import dropwhile, takewhile
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from packaging.requirements import Requirement

from benchmarks import chart
from benchmarks.__main__ import MODULES as BENCHMARKS
from dsd_client.__main__ import cli as client_cli
from dsd_core.release import PROTOCOL_VERSION
from dsd_launcher.__main__ import cli as launcher_cli
from dsd_node.__main__ import cli as node_cli
from testbed.processes import spawn
from tests.ports import free_port
from tests.zygote import ONLINE_PYTHON

ROOT = Path(__file__).parents[2]
DOCUMENTS = (
    "README.md", "CONTRIBUTING.md", "ARCHITECTURE.md", "BENCHMARKS.md", "SECURITY.md", "dsd_engine/weights/toy_model/README.md",
    "dsd_client/swarm/drafters/caches/README.md", "tests/faults/README.md",
    *sorted(f"docs/{page.name}" for page in ROOT.glob("docs/*.md")),
)  # fmt: skip
ELSEWHERE = {"ssh", "docker", "systemctl", "journalctl"}
"""Programs that need other machines or a daemon. What Docker would run, test_compose.py runs; systemd reads the unit in
test_operations.py."""
PROMPT = re.compile(r"^\w*\$ +(.*)$")
SERVER = "server$ "
"""The prompt of the first command of a swarm across machines."""
IN_NAMESPACES = ("README.md", "docs/SWARMS.md")
"""tests/faults/install and tests/faults/nat run their commands."""
MAX_WORDS = 45_000
"""The manual's limit, counted as by `cat *.md docs/*.md | wc -w`. It keeps the whole readable in an afternoon."""
CLIS = {"dsd-client": client_cli, "dsd-node": node_cli}


def blocks(document: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", (ROOT / document).read_text(), re.DOTALL | re.MULTILINE)


def console_blocks(*, but: tuple[str, ...] = ()) -> list[str]:
    return [block for name in DOCUMENTS if name not in but for block in blocks(name, "console")]


def commands(*, on_one_machine: bool = False) -> list[list[str]]:
    found = console_blocks(but=IN_NAMESPACES if on_one_machine else ())
    return [line for block in found if not (on_one_machine and SERVER in block) for line in commands_in(block)]


def commands_in(block: str) -> list[list[str]]:
    matches = [PROMPT.match(line) for line in block.splitlines()]
    # $'...' is the shell's, not shlex's.
    return [shlex.split(match.group(1).replace("$'", "'")) for match in matches if match]


@pytest.mark.parametrize("command", commands(), ids=" ".join)
def test_every_documented_command_is_valid(command: list[str], tmp_path: Path) -> None:
    program, *arguments = without_settings(command)
    if program == "make":
        subprocess.run(["make", "--dry-run", *arguments], cwd=ROOT, check=True, capture_output=True)
    elif program in CLIS:
        name, *options = arguments
        CLIS[program].commands[name].make_context(name, options)
    elif program == "dsd":  # It uses mDNS, so only tests/faults/home runs it.
        launcher_cli.commands[arguments[0]].make_context(arguments[0], arguments[1:])
    elif program == "install":
        to = arguments[-1].replace("~", str(tmp_path))
        subprocess.run([program, *arguments[:-1], to], cwd=ROOT, check=True)
    elif program == "python" and arguments[0] == "-m":
        assert_benchmark(arguments[1:])
    elif program == "uv":
        assert_installs_us(arguments[-1])
    else:
        assert program in ELSEWHERE, f"no test runs {command}"


def assert_installs_us(requirement: str) -> None:
    """From a place that is named: by its name alone, the package index gives out a stranger's package."""
    wanted = Requirement(requirement)
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert wanted.name == project["name"]
    assert wanted.extras <= set(project["optional-dependencies"])
    assert wanted.url is not None
    assert ".example.org/" in wanted.url


def assert_benchmark(words: list[str]) -> None:
    """Assert that the benchmark exists and knows its options: it objects only to the one that this test adds."""
    name = ".".join(takewhile(lambda word: not word.startswith("-"), words))
    options = dropwhile(lambda word: not word.startswith("-"), words)
    with redirect_stderr(io.StringIO()) as said, pytest.raises(SystemExit):
        asyncio.run(import_module(BENCHMARKS.get(name.removeprefix("benchmarks."), name)).main([*options, "--no-such-option"]))
    assert "error: unrecognized arguments: --no-such-option\n" in said.getvalue()


@pytest.mark.parametrize("document", DOCUMENTS)
def test_every_link_has_an_existing_target(document: str) -> None:
    here = ROOT / document
    for path, anchor in re.findall(r"\]\(([\w./]*)(?:#([\w-]+))?\)", here.read_text()):
        page = here.parent / path if path else here
        assert page.exists(), f"{document} names {path}"
        assert not anchor or anchor in anchors(page), f"{document} names {path}#{anchor}"


def anchors(page: Path) -> list[str]:
    """Return the anchors that GitHub gives to the headings."""
    headings = re.findall(r"^#+ (.*)$", page.read_text(), re.MULTILINE)
    return [re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings]


@pytest.mark.parametrize("document", DOCUMENTS)
def test_named_files_exist(document: str) -> None:
    """Pages say `speculation/tree.py` for dsd_core/speculation/tree.py, and may leave out tests/ too."""
    roots = ".", "dsd_core", "dsd_engine", "tests"
    for path in re.findall(r"`(?!path/)((?:[\w.]+/)+(?:\w+\.\w+)?)`", (ROOT / document).read_text()):
        assert any((ROOT / folder / path).exists() for folder in roots), f"{document} names {path}"


def test_the_pages_that_code_and_messages_name_exist() -> None:
    sources = [*ROOT.glob("install.*"), *ROOT.glob("dsd_*/**/*.py"), *ROOT.glob("dsd_client/gateway/static/*.js")]
    named = {page for source in sources for page in re.findall(r"\bdocs/[A-Z]+\.md", source.read_text("utf-8"))}
    assert named
    assert named <= set(DOCUMENTS)


def test_the_readmes_commands_need_neither_git_nor_an_operator_that_windows_powershell_lacks() -> None:
    places = [(page, language) for page in ("README.md", "docs/INSTALL.md") for language in ("sh", "powershell")]
    scripts = [block for page, language in (*places, ("README.md", "console")) for block in blocks(page, language)]
    lines = "".join(scripts).splitlines()
    assert len(lines) > 10
    assert [line for line in lines if re.search(r"\bgit\b|&&|\|\||\?\?|\\$", line)] == []


def test_the_volunteers_command_in_the_readme_is_one_that_the_tests_of_a_public_swarm_run() -> None:
    (command,) = (block for block in blocks("README.md", "console") if block.startswith("volunteer$ "))
    assert command in blocks("docs/SWARMS.md", "console")


def test_the_readmes_targets_of_make_exist() -> None:
    targets = re.findall(r"`make (\w+)`", (ROOT / "README.md").read_text())
    assert targets == ["test", "demo", "gpu"]
    subprocess.run(["make", "--dry-run", *targets], cwd=ROOT, check=True, capture_output=True)


def test_no_command_has_a_comment_which_zsh_would_pass_as_arguments() -> None:
    lines = "".join(block for page in DOCUMENTS for language in ("sh", "bash") for block in blocks(page, language)).splitlines()
    assert len(lines) > 10
    assert [line for line in lines if " # " in line] == []


def test_the_manual_stays_within_its_limit_of_words() -> None:
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/*.md")]
    assert sum(len(page.read_text("utf-8").split()) for page in pages) <= MAX_WORDS


def test_the_readmes_speeds_are_those_of_the_benchmarks_and_begin_with_real_weights() -> None:
    measured = {row.setup: row for row in chart.read_rows(chart.PAGE.read_text("utf-8"))}
    table = (ROOT / "README.md").read_text("utf-8").partition("\n## Speed\n")[2].partition("\n## ")[0]
    _, *rows = (line.strip("| ").split(" | ") for line in table.splitlines() if line.startswith("| "))
    assert measured[rows[0][0]].test_bed == "real"
    for setup, test_bed, *cells in rows:
        row = measured[setup]
        speeds = [cell if cell == "a tie" else float(cell) for cell in cells]
        assert speeds == ["a tie" if times.is_tie else times.speed for times in (row.tpot, row.ttft)]
        assert ("real weights" in test_bed) == (row.test_bed == "real")
        assert "emulated" in test_bed


def test_the_readme_links_to_every_page() -> None:
    readme = (ROOT / "README.md").read_text()
    assert [name for name in DOCUMENTS if name.startswith("docs/") and f"]({name})" not in readme] == []


@pytest.mark.parametrize("document", DOCUMENTS)
def test_only_releases_and_stored_formats_name_their_commits(document: str) -> None:
    text = (ROOT / document).read_text()
    if document == "docs/UPGRADING.md":
        text = text.partition("\n## Releases\n")[0]
    elif document == "docs/FORMATS.md":
        text = re.sub(r"\|[^|\n]*\|$", "", text, flags=re.MULTILINE)  # The column "since".
    assert re.findall(r"(?:`|commit )([0-9a-f]{7,12}|[0-9a-f]{40})\b", text) == []


def test_the_table_of_releases_begins_with_this_version_and_its_protocol() -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    table = (ROOT / "docs/UPGRADING.md").read_text().partition("\n## Releases\n")[2]
    assert re.findall(r"([\d.]+) \|.*\| (\d+) \|$", table, re.MULTILINE)[0] == (version, str(PROTOCOL_VERSION))


@contextmanager
def nodes(starts: list[list[str]]) -> Iterator[None]:
    """Each with a key of its own, as on machines of their own, and one after the other."""
    with tempfile.TemporaryDirectory() as homes, ExitStack() as running:
        for number, start in enumerate(starts):
            command = [sys.executable, "-m", "dsd_node", *start[1:]]
            environment = os.environ | {"XDG_DATA_HOME": f"{homes}/{number}"}
            node = running.enter_context(spawn(command, stderr=subprocess.PIPE, text=True, env=environment))
            assert node.stderr is not None
            assert any("ready" in line for line in node.stderr)
        yield


PORTS = dict(zip(("4100", "4101", "9100", "4318"), (str(free_port()) for _ in range(4)), strict=True))
"""This run's port for each port in the documents."""
FIRST_MODEL = "smollm2"
"""The model of the swarm that docs/COMMANDS.md starts by hand."""
HUB = "Qwen/"
"""A command that names such a model needs a hub, so it is only parsed."""
OWN_FILES = ("model.gguf", "my.memory")
"""Files that the reader has, or that take minutes to make. Commands that name one are only parsed, or get a stand-in."""


def moved(text: str) -> str:
    """On this machine, and at ports of this run. Where other machines are named, ours has to do."""
    text = text.replace("0.0.0.0:4100", "127.0.0.1:4101").replace("server.example.org", "127.0.0.1")
    return re.sub(r"\b(4100|4101|9100|4318)\b", lambda port: PORTS[port.group()], text)


SHORT = {"DSD_MAX_NEW_TOKENS": "4", "DSD_LOOKAHEAD": "4"}
"""The defaults of the commands here: few tokens, and no search for the best length of drafts."""


def run_line(line: list[str], **environment: str) -> "subprocess.CompletedProcess[str]":
    module, *arguments = line[0].replace("-", "_"), *line[1:]
    return subprocess.run(
        [sys.executable, "-m", module, *arguments],
        env=os.environ | SHORT | environment,
        input="/exit\n",
        capture_output=True,
        text=True,
        timeout=300,
    )


@pytest.mark.faults("commands")
@pytest.mark.usefixtures("smollm2")
def test_first_swarm_and_programs() -> None:
    """The nodes of the swarm by hand are started. All commands and programs that name their model ask them."""
    named = [line for line in commands(on_one_machine=True) if FIRST_MODEL in line]
    lines = [[moved(word) for word in line] for line in named if not any(word.endswith(OWN_FILES) for word in line)]
    programs = [moved(each).replace("max_tokens=64", "max_tokens=8") for each in blocks("docs/PYTHON.md", "python")]
    with nodes([line for line in lines if line[0] == "dsd-node"]):
        for line in (line for line in lines if line[0] == "dsd-client"):
            if "serve" in line:
                _starts_and_stops(line, {"DSD_PORT": "0"})
                continue
            done = run_line(line)
            assert done.returncode == 0, done.stderr
            assert done.stdout.strip() or "chat" in line
        with ExitStack() as cleanup:
            options = {"env": os.environ | {"DSD_JOIN": moved("127.0.0.1:4100")}, "stdout": subprocess.PIPE, "text": True}
            starting = (spawn([*ONLINE_PYTHON, "-c", program], **options) for program in programs)
            for program in list(map(cleanup.enter_context, starting)):
                said, _ = program.communicate(timeout=120)
                assert program.returncode == 0
                assert said.strip()


HTTP_CALL = re.compile(r"`([^`]+)`:\n\n```bash\n(curl .*?)^```", re.DOTALL | re.MULTILINE)
"""A call of docs/HTTP.md, after the place of its answer in the response, such as `content[0].text`."""


def test_the_call_in_the_readme_is_one_that_the_test_of_the_http_apis_runs() -> None:
    (call,) = HTTP_CALL.findall((ROOT / "README.md").read_text())
    assert call in HTTP_CALL.findall((ROOT / "docs/HTTP.md").read_text())


@pytest.mark.faults("commands")
def test_the_first_call_of_each_http_api_gets_its_answer(smollm2: str, tmp_path: Path) -> None:
    """A shell runs the calls as they are pasted. The gateway and its node stand in for `dsd up`, which would use mDNS."""
    calls = HTTP_CALL.findall((ROOT / "docs/HTTP.md").read_text())
    assert [call for _, call in calls] == blocks("docs/HTTP.md", "bash")
    routes = [urlsplit(call.split()[1]).path for _, call in calls]
    assert routes == ["/v1/chat/completions", "/v1/responses", "/v1/messages", "/api/chat"]
    node, port = f"127.0.0.1:{free_port()}", str(free_port())
    serve = [sys.executable, "-m", "dsd_client", "serve", "--join", node, "--port", port, "--max-new-tokens", "12"]
    home = {"XDG_DATA_HOME": str(tmp_path), "XDG_CONFIG_HOME": str(tmp_path)}
    environment = os.environ | SHORT | home | {"no_proxy": "127.0.0.1"}
    with (
        nodes([["dsd-node", "start", "--model", smollm2, "--listen", node, "--no-lan"]]),
        spawn(serve, stderr=subprocess.PIPE, text=True, env=environment) as gateway,
    ):
        assert gateway.stderr is not None
        assert any("ready" in line for line in gateway.stderr)
        for place, call in calls:
            shell = ["sh", "-c", call.replace("127.0.0.1:4180", f"127.0.0.1:{port}")]
            response = subprocess.run(shell, env=environment, capture_output=True, text=True, timeout=120, check=True).stdout
            answer = json.loads(response)
            for name, index in re.findall(r"(\w+)|\[(-?\d+)\]", place):
                answer = answer[name or int(index)]
            assert "Paris" in answer, response


def others() -> list[list[str]]:
    """Commands of ours that ask for the embedded model, and need no hub."""
    ours = [line for line in commands(on_one_machine=True) if without_settings(line)[0] in CLIS and FIRST_MODEL not in line]
    return [line for line in ours if not any(word.startswith(HUB) or word.endswith(OWN_FILES) for word in line)]


def without_settings(line: list[str]) -> list[str]:
    return list(dropwhile(lambda word: "=" in word, line))


@pytest.fixture(scope="module")
def documented_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """One node with the whole model where the documents have one; yields an environment that knows it."""
    with nodes([["dsd-node", "start", "--listen", moved("127.0.0.1:4100"), "--no-lan"]]):
        home = str(tmp_path_factory.mktemp("home"))
        # What is not said: nothing of this machine's own, and no port that may be taken.
        yield {"XDG_DATA_HOME": home, "XDG_CONFIG_HOME": home, "DSD_JOIN": moved("127.0.0.1:4100"), "DSD_PORT": "0"}


@pytest.mark.faults("commands")
@pytest.mark.parametrize("command", others(), ids=" ".join)
def test_other_commands_of_ours_are_run(command: list[str], documented_node: dict[str, str]) -> None:
    settings = [word.partition("=") for word in takewhile(lambda word: "=" in word, command)]
    environment = documented_node | {name: moved(value) for name, _, value in settings}
    line = [moved(word) for word in without_settings(command)]
    if line[1] in ("serve", "start"):
        _starts_and_stops(line, environment | {"DSD_LISTEN": "127.0.0.1:0"})
    else:
        done = run_line(line, **environment)
        assert done.returncode == 0, done.stderr


@pytest.mark.faults("commands")
@pytest.mark.parametrize(
    "block", [block for block in console_blocks() if SERVER in block and "$ dsd-node" in block], ids=lambda block: block[:30]
)
def test_a_swarm_across_machines_forms_on_loopback(block: str, tmp_path: Path) -> None:
    """The toy model stands in for the named one. tests/faults/nat runs such swarms behind routers."""
    server, token = f"127.0.0.1:{free_port()}", ""
    with ExitStack() as running:
        for number, line in enumerate(commands_in(block)):
            stand_ins = {"TOKEN": token, "server.example.org:4100": server, "0.0.0.0:4100": server}
            stand_ins |= {word: "dsd-embedded" for word in line if word in (FIRST_MODEL, *OWN_FILES) or word.startswith(HUB)}
            line = [stand_ins.get(word, word) for word in line]
            environment = {"XDG_DATA_HOME": str(tmp_path / str(number)), "DSD_LISTEN": "127.0.0.1:0" if number else server}
            if line[0] == "dsd-client":
                done = run_line(line, **environment)
                assert done.returncode == 0, done.stderr
                continue
            command = [sys.executable, "-m", "dsd_node", *line[1:], "--json"]
            node = running.enter_context(spawn(command, stdout=subprocess.PIPE, text=True, env=os.environ | environment))
            ready = json.loads(node.stdout.readline())
            assert ready["event"] == "ready"
            token = token or ready["join"]


def _starts_and_stops(line: list[str], environment: dict[str, str]) -> None:
    module, *arguments = line[0].replace("-", "_"), *line[1:]
    command = [sys.executable, "-m", module, *arguments]
    with spawn(command, stderr=subprocess.PIPE, text=True, env=os.environ | environment) as process:
        assert process.stderr is not None
        assert any("ready" in words for words in process.stderr)
    assert process.returncode == 0
