"""Where a model's head is found: in its file, beside it, or under the name that the user gives."""

from unittest.mock import Mock

import pytest

from dsd_core.errors import InvalidWeights, ModelNotFound, UnsupportedModel
from dsd_engine.llama_cpp import head_source as source
from dsd_engine.llama_cpp.head_source import find_head, head_file_for
from dsd_engine.llama_cpp.source import find
from tests.engine.llama_cpp.heads.tiny_heads import eagle3_for, header_only_target
from tests.engine.weights.gguf.hub import REPOSITORY, serving

TARGET = header_only_target()


@pytest.fixture(autouse=True)
def without_a_worker(monkeypatch):
    monkeypatch.setattr(source, "WorkerProcess", Mock())


def file_of_head(model, name=None):
    """Return the name of the file that a model's head is read from, or None."""
    found = find(str(model))
    if (plan := find_head(name and str(name), found, found.cutter)) is None:
        return None
    file = plan.own[1].file if plan.own else plan.weights.places["blk.6.nextn.eh_proj.weight"].file
    return next(word for word in str(file).split() if word.endswith(".gguf")).rpartition("/")[2]


@pytest.mark.parametrize(
    ("files", "chosen"),
    [
        ([], None),
        (["mtp-Big-Q4_K_M.gguf", "mtp-Big-Q8_0.gguf", "mtp-Big-BF16.gguf"], "mtp-Big-Q4_K_M.gguf"),
        (["mtp-Big-BF16.gguf", "mtp-Big-Q8_0.gguf", "Big-Q8_0.gguf"], "mtp-Big-Q8_0.gguf"),
        (["MTP/mtp-big.gguf", "Small-Q8_0.gguf", "mtp-Small-Q4_K_M.gguf"], "MTP/mtp-big.gguf"),
        (["mtp-model.gguf", "mmproj-F16.gguf"], "mtp-model.gguf"),
        (["mtp-model.gguf", "eagle3-Big-Q8_0.gguf", "dflash-Big-Q8_0.gguf"], "mtp-model.gguf"),
        (["dspark-Big-Q4_K_M.gguf", "mtp-Big-Q4_0.gguf"], "mtp-Big-Q4_0.gguf"),
        (["dspark-Big-BF16.gguf", "dspark-Big-Q8_0.gguf", "eagle3-Big-Q4_K_M.gguf"], "dspark-Big-Q8_0.gguf"),
        (["Small-Q4_K_M.gguf", "mtp-Small-Q4_K_M.gguf"], None),
        (["mtp-Big-Q8_0-00001-of-00002.gguf", "mtp-Big-Q8_0-00002-of-00002.gguf"], "mtp-Big-Q8_0-00001-of-00002.gguf"),
    ],
)
def test_a_head_is_chosen_by_model_name_kind_and_quantisation(files, chosen):
    assert head_file_for("Big-Q4_K_M.gguf", ["Big-Q4_K_M.gguf", *files], ("mtp", "dspark")) == chosen


@pytest.mark.parametrize(("is_stored", "chosen"), [(False, "MXFP4"), (True, "BF16")])
def test_an_unquantised_head_is_kept_but_not_downloaded_beside_a_smaller_one(is_stored, chosen):
    files = ["Big-Q2_K.gguf", "dspark-Big-BF16.gguf", "dspark-Big-MXFP4.gguf"]
    assert head_file_for(files[0], files, ("dspark",), lambda _: is_stored) == f"dspark-Big-{chosen}.gguf"


def test_an_eagle3_file_is_found_unless_another_kind_of_head_is_there(tmp_path):
    model = TARGET.without_mtp().write(tmp_path / "tiny-Q4_0.gguf")
    for quantisation in ("BF16", "Q8_0"):
        eagle3_for(TARGET).write(tmp_path / f"eagle3-tiny-{quantisation}.gguf")
    assert file_of_head(model) == "eagle3-tiny-Q8_0.gguf"
    TARGET.only_mtp().write(tmp_path / "mtp-model.gguf")
    assert file_of_head(model) == "mtp-model.gguf"


def test_the_models_own_mtp_layer_takes_precedence_over_a_sibling_file(tmp_path):
    without = TARGET.without_mtp().write(tmp_path / "tiny-Q4_0.gguf")
    assert file_of_head(without) is None
    TARGET.only_mtp().write(tmp_path / "mtp-tiny-F32.gguf")
    assert file_of_head(without) == file_of_head(f"{tmp_path}:Q4_0") == "mtp-tiny-F32.gguf"
    assert file_of_head(TARGET.write(tmp_path / "tiny-F32.gguf")) == "tiny-F32.gguf"
    assert file_of_head(tmp_path / "tiny-F32.gguf", tmp_path / "mtp-tiny-F32.gguf") == "mtp-tiny-F32.gguf"


def test_a_head_is_found_beside_the_target_of_a_link(tmp_path):
    (tmp_path / "link.gguf").symlink_to(TARGET.without_mtp().write(tmp_path / "store" / "tiny-Q4_0.gguf"))
    TARGET.only_mtp().write(tmp_path / "store" / "mtp-tiny-F32.gguf")
    assert file_of_head(tmp_path / "link.gguf") == "mtp-tiny-F32.gguf"


def test_the_mtp_file_may_be_in_a_folder_of_its_own(tmp_path):
    TARGET.only_mtp().write(tmp_path / "MTP" / "mtp-tiny-Q8_0.gguf")
    assert file_of_head(TARGET.without_mtp().write(tmp_path / "Q4_0" / "tiny-Q4_0.gguf")) == "mtp-tiny-Q8_0.gguf"


def test_heads_are_found_beside_a_model_on_the_hub(tmp_path, monkeypatch):
    files = {"tiny-Q8_0": TARGET.without_mtp(), "mtp-tiny-F32": TARGET.only_mtp()}
    files |= dict.fromkeys(("eagle3-tiny-Q8_0", "eagle3-tiny-BF16"), eagle3_for(TARGET))
    for name, content in files.items():
        content.write(tmp_path / "repository" / f"{name}.gguf")
    names = {
        None: "mtp-tiny-F32.gguf",
        REPOSITORY: "eagle3-tiny-Q8_0.gguf",
        f"hf.co/{REPOSITORY}:BF16": "eagle3-tiny-BF16.gguf",
        f"{REPOSITORY}:mtp-tiny-F32.gguf": "mtp-tiny-F32.gguf",
    }
    with serving(tmp_path / "repository", tmp_path / "home", monkeypatch):
        assert {name: file_of_head(REPOSITORY, name) for name in names} == names
        with pytest.raises(UnsupportedModel, match="no MTP, EAGLE-3, DFlash or DSpark head"):
            file_of_head(REPOSITORY, f"{REPOSITORY}:tiny-Q8_0.gguf")
        for name in (f"{REPOSITORY}:Q2_K", "someone/else"):
            with pytest.raises(ModelNotFound):
                file_of_head(REPOSITORY, name)


@pytest.mark.parametrize("name", ["nothing", " ", "heads/missing.gguf", "/no/such/head", "a\0b", "x" * 5000])
def test_an_unknown_head_name_is_refused(tmp_path, name):
    with pytest.raises(ModelNotFound, match=r"^there is no .{1,300}; .+$"):
        file_of_head(TARGET.write(tmp_path / "tiny.gguf"), name)


def test_a_truncated_head_file_is_refused(tmp_path):
    head = eagle3_for(TARGET).write(tmp_path / "head.gguf")
    head.write_bytes(head.read_bytes()[:-1000])
    with pytest.raises(InvalidWeights, match=r"head\.gguf"):
        file_of_head(TARGET.write(tmp_path / "tiny.gguf"), head)
