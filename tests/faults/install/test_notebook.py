"""examples/kaggle.ipynb in a real kernel, from the installer to the report, on the CPU and with a tiny random model."""

import shutil
import subprocess

import nbformat
import pytest
from nbclient import NotebookClient

from testbed.machines.user import CHECKOUT, user_environment
from tests.engine.weights.gguf import tiny_models
from tests.ports import free_port

SECONDS = 420
"""The limit for one cell. The benchmark's own is five minutes."""
INSTALLED = ("install.sh", "pyproject.toml", "constraints.txt", "README.md", "LICENSE", "dsd_*")
CLAIM_A_GPU = """
DEVICES[1] = "cuda:1"
try:
    exec({check!r})
except AssertionError as error:
    print("refused:", error)
"""


def repository_of_working_tree(directory):
    """Return a git repository with the files that the installer needs, including changes that are not committed."""
    git = ["git", f"--git-dir={directory}", f"--work-tree={CHECKOUT}", "-c", "user.name=-", "-c", "user.email=a@example.org"]
    subprocess.run(["git", "init", "--quiet", "--bare", directory], check=True)
    subprocess.run([*git, "add", "--", *INSTALLED], cwd=CHECKOUT, check=True)
    subprocess.run([*git, "commit", "--quiet", "--message=Copy"], cwd=CHECKOUT, check=True)
    return directory.as_uri()


@pytest.mark.skipif(not shutil.which("uv"), reason="uv is not installed")
def test_the_notebook_installs_dsd_checks_both_nodes_and_prints_the_report(tmp_path):
    notebook = nbformat.read(CHECKOUT / "examples/kaggle.ipynb", as_version=4)
    nbformat.validate(notebook)
    cells = {cell.id: cell for cell in notebook.cells}
    settings = {
        "SOURCE": repository_of_working_tree(tmp_path / "dsd.git"),
        "MODEL": str(tiny_models.write("qwen3", tmp_path / "tiny.gguf", chat=True)),
        "DEVICES": ["cpu", "cpu"],
        "PORTS": [free_port(), free_port()],
        "MEMORY_GIB": 1,
    }
    cells["settings"].source += "".join(f"\n{name} = {value!r}" for name, value in settings.items())
    cells["settings"].source += '\nBENCH_OPTIONS += ["--limit", "1", "--max-new-tokens", "8"]'
    claim = nbformat.v4.new_code_cell(CLAIM_A_GPU.format(check=cells["check"].source))
    notebook.cells.insert(notebook.cells.index(cells["check"]) + 1, claim)
    (home := tmp_path / "home").mkdir()
    # `setup` finds no release there, so the wheel stays.
    environment = user_environment(home) | {"DSD_RELEASES": f"https://127.0.0.1:{free_port()}", "HF_HUB_OFFLINE": "1"}
    environment |= {"HF_HOME": str(home / "hub"), "OMP_NUM_THREADS": "1"}

    NotebookClient(notebook, timeout=SECONDS).execute(cwd=str(home), env=environment)

    def printed(cell):
        return "".join(output.text for output in cell.outputs if output.output_type == "stream")

    assert "Installed. Next" in printed(cells["install"])
    assert printed(cells["nodes"]).splitlines() == ["layers 0:2 are ready on cpu", "layers 2:5 are ready on cpu"]
    assert printed(cells["check"]).count("The CPU has computed") == 2
    assert "refused: the node on cuda:1 does not use its GPU" in printed(claim)
    report = (home / "dsd-report.md").read_text("utf-8")
    assert report.strip() in printed(cells["report"])
    assert "| streaming (" in report
    shutil.rmtree(home)
