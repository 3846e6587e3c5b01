"""With the pinned llama.cpp, every command refuses a model of 1.0 from its header, and says what to install."""

import asyncio
import re
import subprocess
import sys

import pytest
from huggingface_hub import constants

from dsd_core.errors import UnsupportedModel
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.source import find
from dsd_engine.weights.gguf.llama_version import V1_0
from testbed.machines.homes import free_port, printed, up
from tests.engine.weights.gguf import real_sizes
from tests.engine.weights.gguf.hub import REPOSITORY, Handler, serving
from tests.engine.weights.gguf.small_model import METADATA, write_model
from tests.engine.weights.gguf.tiny_models import SINCE_1_0, write
from tests.faults.home.machines import LIGHT_INSTALL
from tests.releases import ROOT

ADVICE = "models need llama.cpp 1.0; unset DSD_LLAMA_LIBRARY, run dsd setup --no-wheel, and restart"
MAX_HEADER_BYTES = 2 << 20
"""The first read of a header, and the samples that identify a model. One layer has more than three times as much."""


@pytest.fixture(autouse=True)
def _pinned(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(LIGHT_INSTALL)
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{ROOT}")
    monkeypatch.setenv(library.VARIABLE, str(library.packaged_libraries()[0]))


@pytest.fixture
def sent(tmp_path, monkeypatch):
    """The size of each response of a hub whose model is also in LM Studio's folder."""
    folder, sizes, answer = tmp_path / ".lmstudio" / "models" / "org" / "new", [], Handler.answer
    folder.mkdir(parents=True)
    settings, shapes = real_sizes.attention(1024, 8, 8, 128)
    real_sizes.write_header(folder / "new-Q4_K_M.gguf", "deepseek41", 256, settings, [shapes | real_sizes.mlp(1024, 3072)] * 4)

    def counted(self, status, content, headers):
        sizes.append(len(content) * (self.command == "GET"))
        answer(self, status, content, headers)

    monkeypatch.setattr(Handler, "answer", counted)
    with serving(folder, tmp_path / "hf", monkeypatch):
        variables = {"HF_ENDPOINT": constants.ENDPOINT, "HF_HOME": tmp_path / "hf", "HOME": tmp_path, "HF_HUB_OFFLINE": 0}
        for name, value in {**variables, "DSD_NO_LAN": 1, "DSD_NO_PORT_MAPPING": 1}.items():
            monkeypatch.setenv(name, str(value))
        yield sizes


def run(tmp_path, *arguments):
    command = [sys.executable, "-m", *arguments, f"--data-dir={tmp_path / 'data'}"]
    return subprocess.run(command, capture_output=True, text=True, timeout=120)


def assert_refused(done, sent):
    assert re.search(ADVICE, done.stderr), done.stdout + done.stderr
    assert done.returncode == 7
    assert 0 < sum(sent) < MAX_HEADER_BYTES


def test_a_node_downloads_no_layer(tmp_path, sent):
    assert_refused(run(tmp_path, "dsd_node", "start", "--model", REPOSITORY, "--listen=127.0.0.1:0"), sent)


def test_up_downloads_no_layer(tmp_path, sent):
    ports = f"--listen=127.0.0.1:{free_port()}", f"--port={free_port()}"
    assert_refused(run(tmp_path, "dsd_launcher", "up", REPOSITORY, *ports, "--no-browser"), sent)


async def test_use_downloads_no_layer(tmp_path, sent):
    async with up(tmp_path / "data", "dsd-embedded-drafter:F16") as output:
        await printed(output, r"(serving): .*")
        assert_refused(await asyncio.to_thread(run, tmp_path, "dsd_launcher", "use", REPOSITORY), sent)


def test_the_list_of_models_says_what_to_install(tmp_path, sent):
    assert re.search(rf"new-Q4_K_M .* unsupported +deepseek41 {ADVICE}", run(tmp_path, "dsd_launcher", "models").stdout)
    assert not sent


@pytest.mark.parametrize("family", SINCE_1_0)
def test_a_client_that_only_tokenizes_gets_the_same_advice(family, tmp_path):
    metadata = {key.replace("llama.", f"{family}."): value for key, value in METADATA.items()}
    path = write_model(tmp_path / "new.gguf", {**metadata, "general.architecture": family})
    with pytest.raises(UnsupportedModel, match=f"{family} {ADVICE}"):
        find(str(path)).tokenizer()


def test_fp8_weights_are_refused_before_their_download_but_their_tokenizer_works(tmp_path, sent):
    path = write("qwen3moe-fp8", tmp_path / ".lmstudio" / "models" / "org" / "new" / "new-F8_E4M3.gguf", chat=True)
    done = run(tmp_path, "dsd_node", "start", "--model", f"{REPOSITORY}:F8_E4M3", "--listen=127.0.0.1:0")
    assert (bool(re.search(f"F8_E4M3 {ADVICE}", done.stderr)), done.returncode) == (True, 7), done.stderr
    assert not list((tmp_path / "hf").rglob("*.served"))
    assert find(str(path)).tokenizer().encode("a")


@pytest.mark.parametrize(("version", "is_1_0"), [("0.3.36", False), ("0.3.38", True)])
def test_a_compiled_library_only_needs_its_variable(version, is_1_0, tmp_path, monkeypatch):
    (installed := tmp_path / f"llama_cpp_python-{version}.dist-info").mkdir()
    (installed / "METADATA").write_text(f"Name: llama_cpp_python\nVersion: {version}\n")
    monkeypatch.syspath_prepend(tmp_path)
    advice = library.too_old_for("deepseek41", V1_0).remedy
    assert ("dsd setup" in advice) != is_1_0
    assert bool(re.search(r"set DSD_LLAMA_LIBRARY=\S+ for every DSD command", advice)) == is_1_0
