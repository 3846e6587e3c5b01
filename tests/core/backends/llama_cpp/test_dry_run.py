"""What llama.cpp would refuse after the download is refused from the header."""

import pytest

from benchmarks.emulation.random_gguf import byte_tokenizer
from dsd_core.backends.llama_cpp.dry_run import require_loadable
from dsd_core.backends.llama_cpp.source import find
from dsd_core.errors import InvalidWeights, UnsupportedModel
from tests.core.gguf import real_sizes
from tests.core.gguf.hub import REPOSITORY, serving
from tests.core.gguf.small_model import write_model

pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")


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
        require_loadable(find(REPOSITORY))
    assert "\n" not in str(refusal.value)
    assert not (tmp_path / "home" / "dsd" / "spans").exists()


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
