"""A model that llama.cpp would refuse after the download is refused from the header."""

import pytest

from dsd_core.errors import InvalidWeights, UnsupportedModel
from dsd_engine.llama_cpp.source import find
from dsd_engine.llama_cpp.trials.dry_run import require_loadable, require_loadable_head
from dsd_engine.loader.capabilities import with_draft_head
from testbed.emulation.random_gguf import byte_tokenizer
from tests.engine.llama_cpp.heads.tiny_heads import block_head_for, tiny_target
from tests.engine.weights.gguf import real_sizes
from tests.engine.weights.gguf.hub import REPOSITORY, serving
from tests.engine.weights.gguf.small_model import write_model

pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")


@pytest.mark.sampled("gguf")
@pytest.mark.parametrize(
    ("changes", "error", "message"),
    [
        ({"llama.feed_forward_length": 64}, InvalidWeights, "cannot load layers 0:1 of .*ffn_gate.weight' has wrong shape"),
        ({"llama.expert_count": 2, "llama.expert_used_count": 3}, UnsupportedModel, "cannot be loaded: .*n_expert_used"),
        ({**byte_tokenizer(260), "tokenizer.ggml.model": "gpt2", "tokenizer.ggml.merges": ["a b"], "tokenizer.ggml.pre": "new"},
         UnsupportedModel, "cannot load the tokenizer of .*unknown pre-tokenizer"),
    ],
    ids=["shape", "assertion", "tokenizer"],
)  # fmt: skip
def test_a_hub_model_that_llama_cpp_cannot_load_is_refused_in_one_line(tmp_path, monkeypatch, changes, error, message):
    path = write_model(tmp_path / "repository" / "small-Q4_K_M.gguf", changes)
    with serving(path.parent, tmp_path / "home", monkeypatch), pytest.raises(error, match=message) as refusal:
        require_loadable(find(REPOSITORY), even_if_small=True)
    assert "\n" not in str(refusal.value)
    assert not (tmp_path / "home" / "dsd" / "spans").exists()


@pytest.mark.faults("gguf")
@pytest.mark.parametrize(("kind", "lost"), [("mtp", "blk.6.nextn.enorm.weight"), ("dspark", "fc.weight")])
def test_a_head_on_the_hub_is_tried_before_the_download(tmp_path, monkeypatch, kind, lost):
    target, folder = tiny_target("qwen35", tmp_path), tmp_path / "repository"
    target.without_mtp().write(folder / "tiny-Q4_K_M.gguf")
    head = target.only_mtp() if kind == "mtp" else block_head_for(target, kind)
    head.write(folder / f"{kind}-tiny-Q8_0.gguf")
    head.changed(tensors={lost: None}).write(folder / f"{kind}-tiny-F32.gguf")
    with serving(folder, tmp_path / "home", monkeypatch):
        model = find(REPOSITORY)
        runtime = model.runtime("cpu")
        require_loadable_head(with_draft_head(model, runtime, f"{REPOSITORY}:Q8_0"))
        with pytest.raises(InvalidWeights, match=r"cannot load the draft head in .*(missing tensor|not found)"):
            require_loadable_head(with_draft_head(model, runtime, f"{REPOSITORY}:F32"))


def test_a_part_of_another_model_is_refused(tmp_path):
    def third_part(name, experts, layers):
        first = real_sizes.qwen3_mixture(tmp_path / f"{name}.gguf", 2048, experts, 768, layers, parts=4)
        return first.with_name(first.name.replace("00001", "00003"))

    part = third_part("model", 128, 8)
    third_part("fewer-experts", 64, 8).replace(part)
    with pytest.raises(InvalidWeights, match=r"cannot load layers 4:5 of .* has wrong shape"):
        require_loadable(find(str(part)))
    real_sizes.write_header(tmp_path / "empty.gguf", "llama", 256, {"embedding_length": 256}, [], parts=4)
    (tmp_path / "empty-00004-of-00004.gguf").replace(tmp_path / "model-00004-of-00004.gguf")
    with pytest.raises(InvalidWeights, match="have 75 tensors, and should have 99; one is from another model"):
        find(str(part))
