"""Every step of `make gpu` in its tiny form, with real nodes, gateways and emulated links on the CPU."""

import re
import sys

import pytest

from benchmarks.gpu import command
from benchmarks.gpu.steps import STEPS
from testbed.emulation.internet import unavailable
from tests.faults.builds import built_once
from tests.faults.differential.servers import PACKAGES, conda_install

pytestmark = [
    pytest.mark.faults("benchmarks"),
    pytest.mark.skipif(sys.platform != "linux", reason="not applicable: `make gpu` needs Linux"),
    pytest.mark.skipif(bool(unavailable()), reason=str(unavailable())),
]

EXPECTED = {
    "machine": (0, 0, r"[\d,]+ GB/s"),
    "pytorch_models": (0, 0, "4 tiny layers"),
    "pytorch_agreement": (2, 0, "two stages"),
    "pytorch_passes": (0, 0, r"drafter's pass of 1, 4, 16 rows at 600 tokens.* ms"),
    "pytorch_speed": (1, 3, "8 at once"),
    "pytorch_homes": (1, 1, r"[1-9]\d* drafts were accepted"),
    "pytorch_faults": (5, 0, "failovers: [1-9]"),
    "llama_models": (0, 0, "MTP head"),
    "llama_agreement": (1, 0, "differs from the CPU"),
    "llama_two_pcs": (1, 1, r"draft head: mtp(?s:.*)\| DSD \|.* [1-9]\d* drafts were accepted"),
    "llama_faults": (5, 0, "failovers: [1-9]"),
    "llama_spill": (3, 0, "0:8 on cpu"),
}
"""Each step's number of passed checks and of goals, and a part of its report."""
LLAMA_SERVER = """#!/bin/bash
while [ $# -gt 0 ]; do
  case $1 in --rpc | --tensor-split | --spec-draft-sampling) shift ;; *) kept+=("$1") ;; esac
  shift
done
exec {program} --threads 1 "${{kept[@]}}"
"""
"""conda-forge's build has no RPC, so its llama-server computes alone, beside an RPC server that only listens."""
RPC_SERVER = f"""#!{sys.executable}
import signal, socket, sys
with socket.create_server((sys.argv[2], int(sys.argv[4]))):
    signal.pause()
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("gpu")


def programs_in(folder, llama_server):
    for name, text in (("llama-server", llama_server), ("ggml-rpc-server", RPC_SERVER)):
        (folder / name).write_text(text)
        (folder / name).chmod(0o755)
    return ["--rpc", str(folder)]


def conda_llama_server():
    packages = [PACKAGES["llama-server"]]
    installed = built_once("llama-server", packages, lambda directory: conda_install(packages, directory))
    return LLAMA_SERVER.format(program=installed / "env" / "bin" / "llama-server")


@pytest.mark.parametrize("step", STEPS)
async def test_a_step_passes_and_reports_its_figures(folder, tmp_path, step):
    options = programs_in(tmp_path, conda_llama_server()) if step == "llama_two_pcs" else []
    await command.main([step, "--tiny", "--folder", str(folder), "--report", str(tmp_path / "report.md"), *options])
    text = (tmp_path / "report.md").read_text()
    passed, goals, pattern = EXPECTED[step]
    assert (text.count("| passed |"), text.count("| goal "), text.count("| skipped |")) == (passed, goals, 0)
    assert re.search(pattern, text)
    assert "tiny form" in text


async def test_a_rival_that_does_not_start_fails_the_command_but_leaves_dsd_its_figures(folder, tmp_path):
    options = programs_in(tmp_path, "#!/bin/sh\necho no such option >&2; exit 1")
    with pytest.raises(SystemExit, match="1"):
        await command.main(["llama_two_pcs", "--tiny", "--folder", str(folder), *options])
    text = (folder / "report.md").read_text()
    assert re.search(r"\| RPC with 2 drafts \| .*no such option.* \| FAILED \|", text)
    assert re.search(r"\| DSD \| TPOT \d", text)


async def test_without_the_rivals_programs_dsd_runs_alone_and_the_report_says_how_to_get_them(folder, tmp_path):
    await command.main(["llama_two_pcs", "--tiny", "--folder", str(folder), "--rpc", str(tmp_path)])
    text = (folder / "report.md").read_text()
    assert re.search(r"has no llama-server and no ggml-rpc-server; build them .* \| skipped \|", text)
    assert re.search(r"\| DSD \| TPOT \d", text)
