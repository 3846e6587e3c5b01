"""Common layouts of repositories and directories resolve to the intended file."""

import subprocess
import sys
from types import SimpleNamespace

import pytest

from dsd_client.gateway.config import GatewayConfig
from dsd_client.gateway.gateway import Gateway
from dsd_core.errors import ModelNotFound
from dsd_engine.loader.find import find_model
from dsd_engine.weights.gguf.choice import choose
from tests.engine.weights.gguf.hub import CHECKPOINT, serving
from tests.engine.weights.gguf.small_model import write_model

WITH_HEADS = "m-Q8_0 mtp-m-Q8_0 mtp-m-Q4_0 dflash-m-Q8_0 eagle3-m-Q8_0"
WHOLE_AND_SPLIT = "m-Q4_K_M m-Q4_K_M-00001-of-00002 m-Q4_K_M-00002-of-00002"


def chosen(stems, wanted):
    return choose([f"{stem}.gguf" for stem in stems.split()], wanted, "here")


@pytest.mark.parametrize(
    ("stems", "names", "expected"),
    [
        (WITH_HEADS, ["Q8_0", ""], "m-Q8_0"),
        (WITH_HEADS, ["mtp-m-Q4_0"], "mtp-m-Q4_0"),
        ("m-MXFP4 dspark-m-MXFP4", ["", "MXFP4"], "m-MXFP4"),
        ("m-mtp-Q8_0 m-mtp-Q4_0", ["Q8_0"], "m-mtp-Q8_0"),
        ("mtp-7b-Q8_0 mtp-7b-Q4_0", ["Q8_0"], "mtp-7b-Q8_0"),
        ("m-mtp-Q8_0 m-Q8_0", ["Q8_0"], "m-Q8_0"),
        ("m-UD-Q4_K_XL m-Q8_0", ["Q4_K_XL", "ud-q4_k_xl"], "m-UD-Q4_K_XL"),
        ("m-UD-Q4_K_M m-Q4_K_M", ["", "Q4_K_M"], "m-Q4_K_M"),
        (WHOLE_AND_SPLIT, ["", "Q4_K_M", "m-Q4_K_M"], "m-Q4_K_M"),
        ("m-f16-Q4_0-imat m-f16 imatrix_m", ["Q4_0"], "m-f16-Q4_0-imat"),
        ("a/m-Q8_0 b/m-Q8_0", ["b/m-Q8_0.gguf"], "b/m-Q8_0"),
    ],
)
def test_a_quantisation_or_file_name_selects_the_intended_file(stems, names, expected):
    for wanted in names:
        assert chosen(stems, wanted) == [f"{expected}.gguf"]


@pytest.mark.parametrize(
    ("stems", "wanted", "message"),
    [
        (WITH_HEADS, "Q4_0", "has no Q4_0; did you mean Q8_0"),
        ("a-Q8_0 b-Q8_0 a-F16", "Q8_0", "has several models: a-Q8_0, b-Q8_0; add"),
        ("a/m-Q8_0 b/m-Q8_0", "", "has several models: a/m-Q8_0.gguf, b/m-Q8_0.gguf; add"),
    ],
)
def test_an_unknown_or_ambiguous_name_is_refused_with_the_alternatives(stems, wanted, message):
    with pytest.raises(ModelNotFound, match=message):
        chosen(stems, wanted)


@pytest.mark.parametrize("file", ["m-Q8_0.gguf", "m-imatrix-Q8_0.gguf", "Q8_0/m.gguf"])
def test_local_and_hub_names_resolve_to_the_same_model_in_each_layout(tmp_path, monkeypatch, file):
    directory = tmp_path / "model"
    path = write_model(directory / file, kind=8)
    path.with_name(f"._{path.name}").write_bytes(b"\0\5\26\7")
    (directory / "imatrix.gguf").write_bytes(b"GGUF")
    with serving(directory, tmp_path / "home", monkeypatch):
        for name in (str(directory), f"{directory}:Q8_0", f"{CHECKPOINT}:Q8_0", f"{CHECKPOINT}:{file}"):
            assert find_model(name).shape == find_model(str(path)).shape
        with pytest.raises(ModelNotFound, match="has only GGUF weights; add a quantisation"):
            find_model(CHECKPOINT)


@pytest.mark.parametrize(("path", "listed", "bare"), [("dir/m.gguf", "m.gguf", "m"), ("dir/:Q8_0", "dir:Q8_0", "dir:Q8_0")])
def test_the_gateway_lists_the_last_part_of_a_path(tmp_path, path, listed, bare):
    write_model(tmp_path / "dir" / "m.gguf")
    shape, tokenizer = SimpleNamespace(max_positions=512), SimpleNamespace(chat_template="{{ messages }}")
    target = SimpleNamespace(name=f"{tmp_path}/{path}", shape=shape, tokenizer=tokenizer)
    gateway = Gateway(SimpleNamespace(target=target), GatewayConfig())
    assert gateway.router.names == (listed,)
    for name in (listed, bare, f"{tmp_path}/{path}"):
        gateway.router.resolve(name)
    with pytest.raises(ModelNotFound):
        gateway.router.resolve("other")


@pytest.mark.skipif(sys.platform == "win32", reason="runs the printed command in sh")
@pytest.mark.parametrize("endings", [[f".part{n}of11" for n in range(1, 12)], ["-split-a", "-split-b"], [".part1", ".part2"]])
def test_raw_parts_are_refused_with_a_command_that_joins_them(tmp_path, endings):
    content, whole = write_model(tmp_path / "source").read_bytes(), tmp_path / "my m.Q4_K_M.gguf"
    step = len(content) // len(endings) + 1
    for number, ending in enumerate(endings):
        whole.with_name(whole.name + ending).write_bytes(content[number * step :][:step])
    for name in (f"{whole}{endings[0]}", f"{whole}{endings[1]}", f"{tmp_path}:Q4_K_M", str(tmp_path)):
        with pytest.raises(ModelNotFound, match="only in parts") as refusal:
            find_model(name)
    subprocess.run(str(refusal.value).split("`")[1], shell=True, cwd=tmp_path, check=True)
    assert whole.read_bytes() == content
    assert find_model(str(tmp_path)).shape.num_layers


def test_raw_parts_on_the_hub_are_not_taken_for_another_quantisation(tmp_path, monkeypatch):
    (folder := tmp_path / "repository").mkdir()
    for name in ("m.Q2_K.gguf", "m.Q6_K.gguf.part1of2", "m.Q6_K.gguf.part2of2", "m.Q8_0.gguf.part1of3"):
        write_model(folder / name)
    with serving(folder, tmp_path / "home", monkeypatch):
        for name in (f"{CHECKPOINT}:Q6_K", f"https://huggingface.co/{CHECKPOINT}/blob/main/m.Q6_K.gguf.part2of2"):
            with pytest.raises(ModelNotFound, match="only in parts that llama"):
                find_model(name)
        with pytest.raises(ModelNotFound, match="only 1 of the 3 parts"):
            find_model(f"{CHECKPOINT}:Q8_0")


def test_an_fp8_file_is_chosen_by_its_quantisation():
    assert chosen("m-Q8_0 m-F8_E4M3", "f8_e4m3") == ["m-F8_E4M3.gguf"]
