"""The example of docs/SPECULATION.md prints what that page shows, and the page names functions that exist."""

import re
import runpy
from pathlib import Path

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples/rounds.py"
PAGE = (ROOT / "docs/SPECULATION.md").read_text("utf-8")


def test_every_mode_commits_the_targets_text_in_the_time_that_the_picture_shows(capsys):
    target = runpy.run_path(str(EXAMPLE), run_name="__main__")["TARGET"]
    parts = capsys.readouterr().out.strip().split("\n\n")
    assert [re.findall(r"(\w+) \(\w+\)", part) for part in parts] == [target[1:]] * 3
    pictured = re.findall(r"</tspan>.*\. ([\d,]+) ms<", (ROOT / "docs/timeline.svg").read_text("utf-8"))
    assert [part.split()[-2] for part in parts] == [time.replace(",", "") for time in pictured] == ["1200", "570", "350"]
    assert re.search(r"```text\n(.*?)```", PAGE, re.DOTALL)[1] in parts[1]


def test_the_example_stays_under_a_hundred_lines():
    assert len(EXAMPLE.read_text("utf-8").splitlines()) < 100


def test_the_papers_are_mapped_to_methods_that_exist():
    sources = [path.read_text("utf-8") for path in (ROOT / "dsd_core/speculation").rglob("*.py")]
    named = set(re.findall(r"`([A-Z]\w+)\.(\w+)", PAGE))
    assert len(named) >= 10
    for owner, method in named:
        assert any(re.search(rf"\nclass {owner}\b.*\n    def {method}\(", source, re.DOTALL) for source in sources), method
