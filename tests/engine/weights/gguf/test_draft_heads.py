"""Which heads fit a model, from the files' headers alone."""

import random

import numpy as np
import pytest

from dsd_core.errors import DsdError, InvalidWeights, UnsupportedModel
from dsd_engine.llama_cpp.source import find
from dsd_engine.weights.gguf.draft_heads import plan_head
from dsd_engine.weights.gguf.format import decode, read_header
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.weights import Weights
from tests.engine.llama_cpp.heads.tiny_heads import LAYERS, NEXTN, TAPPED, block_head_for, eagle3_for, header_only_target
from tests.scale import count

pytestmark = pytest.mark.scaled("core")

TARGET = header_only_target()
HEADS = {"mtp": TARGET.only_mtp(), "eagle3": eagle3_for(TARGET), "dspark": block_head_for(TARGET, "dspark")}
TOKENS = "tokenizer.ggml.tokens"


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return find(str(TARGET.without_mtp().write(tmp_path_factory.mktemp("model") / "tiny.gguf")))


def planned(model, path):
    return plan_head(Weights.of([LocalFile.open(path)]), model.weights, model.cutter)


def test_only_the_last_span_gains_the_mtp_layer_and_the_embedding(model, tmp_path):
    plan = planned(model, HEADS["mtp"].write(tmp_path / "head.gguf"))
    with_head, without = (cutter.cut(range(4, LAYERS)) for cutter in (plan.cutter, model.cutter))
    added = {piece.source for piece in with_head.tensors.values()} - {piece.source for piece in without.tensors.values()}
    assert added == {"token_embd.weight", "blk.6.attn_q.weight", "blk.6.nextn.eh_proj.weight"}
    assert [decode(with_head.metadata[f"glm4moe.{key}"]) for key in ("block_count", NEXTN)] == [3, 1]
    assert plan.cutter.cut(range(2, 4)).tensors == model.cutter.cut(range(2, 4)).tensors
    assert (plan.file.layers, plan.own_bytes, plan.file.position_bytes) == ((LAYERS,), 0, model.cutter.position_bytes[0])


@pytest.mark.parametrize("borrows", [True, False])
def test_the_last_span_keeps_the_embedding_if_an_eagle3_head_borrows_it(model, tmp_path, borrows):
    own = {} if borrows else {"token_embd.weight": TARGET.tensors["token_embd.weight"]}
    head = HEADS["eagle3"].changed(tensors=own)
    plan = planned(model, head.write(tmp_path / "head.gguf"))
    assert bool(plan.cutter.cut(range(4, LAYERS)).tensors["token_embd.weight"].source) == borrows
    assert plan.file.layers == TAPPED
    assert plan.own_bytes == sum(array.size * (8 if name == "d2t" else 4) for name, array in head.tensors.items())


@pytest.mark.parametrize("kind", HEADS)
def test_a_fine_tune_may_rename_a_few_tokens(model, tmp_path, kind):
    renamed = HEADS[kind].changed({TOKENS: ["<tool>", "</tool>", *TARGET.metadata[TOKENS][2:]]})
    assert planned(model, renamed.write(tmp_path / "head.gguf")).file.kind == kind


@pytest.mark.parametrize(
    ("kind", "settings", "complaint"),
    [
        ("mtp", {"embedding_length": 128}, r"another model \(its embedding_length differs"),
        ("mtp", {"expert_count": 8}, r"another model \(its expert_count differs"),
        ("mtp", {"block_count": LAYERS + 2}, "no MTP, EAGLE-3, DFlash or DSpark head"),
        ("mtp", {"block_count": LAYERS, NEXTN: None}, "its glm4moe.nextn_predict_layers is 0"),
        ("mtp", {"block_count": 2**31 + LAYERS, NEXTN: 2**31}, "not a valid GGUF file"),
        ("eagle3", {"target_hidden_size": 128}, r"another model \(hidden size 128, not 96"),
        ("eagle3", {"target_layers": np.array([2, 16, 29], np.int32)}, r"another model \(it reads layers \[2, 16, 29\]"),
        ("eagle3", {"target_layers": np.array([-1, 2, 3], np.int32)}, "another model"),
        ("eagle3", {"target_layers": np.array([1, 2], np.int32)}, "three target_layers"),
        ("eagle3", {"target_layers": None}, "three target_layers"),
        ("eagle3", {"block_count": 2}, "of one layer"),
        ("eagle3", {TOKENS: None, "vocab_size": 32000}, r"another vocabulary \(32000 tokens, not 260"),
        ("dspark", {"embedding_length": 128}, r"another model \(hidden size 128, not 96"),
        ("dspark", {"target_layers": np.array([2, LAYERS], np.int32)}, r"another model \(it reads layers \[2, 6\], and 1 to 5"),
        ("dspark", {"target_layers": np.ones(9, np.int32)}, "1 to 8 target_layers"),
        ("dspark", {"tokenizer.ggml.mask_token_id": 260}, "mask_token_id within the vocabulary"),
        ("dspark", {"block_size": None}, "block_size is missing"),
        *((kind, {TOKENS: TARGET.metadata[TOKENS][::-1]}, r"another vocabulary \(260 tokens differ") for kind in HEADS),
        *((kind, {TOKENS: TARGET.metadata[TOKENS] * 2}, r"another vocabulary \(520 tokens, not 260") for kind in HEADS),
    ],
)
def test_an_incompatible_head_is_refused_with_the_reason(model, tmp_path, kind, settings, complaint):
    with pytest.raises((UnsupportedModel, InvalidWeights), match=rf"^\S+head.gguf .*{complaint}.*; .+$"):
        planned(model, HEADS[kind].changed(settings).write(tmp_path / "head.gguf"))


def test_an_mtp_layer_of_another_or_an_untested_architecture_is_refused(model, tmp_path):
    path = header_only_target("llama").write(tmp_path / "other.gguf")
    with pytest.raises(UnsupportedModel, match=r"another model \(llama with 6 layers"):
        planned(model, path)
    with pytest.raises(UnsupportedModel, match="the MTP layer of llama models is not supported"):
        planned(find(str(path)), path)


def test_a_heads_own_embedding_must_cover_the_vocabulary(model, tmp_path):
    short = HEADS["eagle3"].changed(tensors={"token_embd.weight": TARGET.tensors["token_embd.weight"][:-1]})
    with pytest.raises(UnsupportedModel, match=r"another vocabulary \(259 tokens, not 260"):
        planned(model, short.write(tmp_path / "head.gguf"))


@pytest.mark.parametrize("kind", HEADS)
def test_a_damaged_header_gives_a_plan_or_a_typed_error(model, tmp_path, kind):
    path, chance, refused = HEADS[kind].write(tmp_path / "head.gguf"), random.Random(0), 0
    header = read_header(LocalFile.open(path))
    values = [at for key, place in header.places.items() if not key.startswith("tokenizer.") for at in place]
    anywhere = range(min(tensor.start for tensor in header.tensors.values()))
    with path.open("r+b", buffering=0) as file:
        original = file.read()
        for _ in range(count(100, 1000, 5000)):
            at = chance.choice(chance.choice([values, values, anywhere]))
            file.seek(at)
            file.write(chance.choice([b"\0", b"\1", b"\6", b"\xff", chance.randbytes(1)]))
            try:
                planned(model, path).cutter.cut(range(4, LAYERS))
            except DsdError:
                refused += 1
            file.seek(at)
            file.write(original[at : at + 1])
    assert 20 < refused < count(100, 1000, 5000)
