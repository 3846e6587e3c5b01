"""Seeded fuzzing of what peers can send: GGUF headers, hash lists, and the messages of the weight service."""

import hashlib
import random
import struct
from concurrent.futures import Future
from contextlib import suppress

import grpc
import numpy as np
import pytest
from google.protobuf.message import DecodeError

from dsd_core.errors import DsdError, InvalidWeights, NoPeers
from dsd_core.network.status import ERROR_KEY
from dsd_core.wire.v1 import weights_pb2
from dsd_engine.llama_cpp.model import GgufModel, write_vocabulary
from dsd_engine.llama_cpp.source import find
from dsd_engine.loader.shared_models import make_offer
from dsd_engine.weights.gguf.format import MAX_ENTRIES, TensorShape, encode, lay_out
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.sharing.hash_list import MODEL, Chunk, Extent, ListedFile, decode_list
from dsd_engine.weights.sharing.hashing import hash_bytes
from dsd_engine.weights.sharing.peer_files import PeerFile
from tests.engine.weights.gguf import small_model
from tests.engine.weights.sharing.machines import runtime_of
from tests.fuzz.mutation import mutate
from tests.scale import count

pytestmark = pytest.mark.scaled("weights")

ARCHITECTURES = ("llama", "qwen3", "qwen35", "qwen3moe", "gemma3", "gemma4", "deepseek2", "mamba2", "gpt-oss", "unknown", "")
SETTINGS = (
    "block_count", "context_length", "embedding_length", "feed_forward_length", "nextn_predict_layers", "expert_count",
    "attention.head_count", "attention.head_count_kv", "attention.key_length", "attention.value_length", "vocab_size",
    "attention.sliding_window", "attention.sliding_window_pattern", "attention.kv_lora_rank", "attention.shared_kv_layers",
    "full_attention_interval", "leading_dense_block_count", "ssm.conv_kernel", "ssm.inner_size", "ssm.state_size",
    "ssm.group_count", "embedding_length_per_layer_input", "rope.freq_base", "attention.indexer.key_length", "kda.head_dim",
    "shortconv.l_cache", "hyper_connection.count", "interleave_moe_layer_step", "hash_layer_count", "n_deepstack_layers",
    "attention.key_length_swa", "attention.value_length_swa", "attention.key_length_mla", "attention.q_lora_rank",
)  # fmt: skip
GENERAL = ("general.type", "general.file_type", "split.no", "split.count", "tokenizer.ggml.model")
VALUES = [
    *map(encode, (0, 1, 2, 3, 64, 2**31, 2**32 - 1, True, -1.5, float("nan"), "", "a\nb", [], ["x", "y"])),
    *(encode(np.array(values, kind)) for kind in ("<i4", "<u8", "<f4", "?") for values in ([], [1, 1], [0, 2, 0, 2], [0] * 4)),
    encode(np.array([-1, 2**62, 0, 1])),
    struct.pack("<IQ", 10, 2**64 - 1),
    struct.pack("<Iq", 11, -1),
]


class Delivered:
    """A hash list's model, whose only peer delivers this header."""

    name = "hostile.gguf"

    def __init__(self, header):
        self.header = header

    def download(self, chunk):
        done = Future()
        done.set_result(self.header[chunk.offset : chunk.offset + chunk.length])
        return done


class AnySamples(dict):
    def get(self, start, default):
        return bytes(1 << 14)


def open_header(header, size):
    """Do with a header from peers all that a node and a client do before they need tensors."""
    listed = ListedFile(MODEL, size, (Extent(0, len(header), hash_bytes(header)),), AnySamples())
    file = PeerFile(Delivered(header), listed)
    file.header = header
    model = GgufModel.of("hostile", Weights.of([file]))
    assert all(tensor.start + tensor.nbytes <= size for tensor in model.weights.tensors.values())
    runtime_of(model).size(10)
    for layers in (range(model.shape.num_layers), range(1), range(1, 3)):
        with suppress(DsdError):
            cut = model.cutter.cut(layers)
            lay_out(cut.metadata, cut.tensors)
    return model


def hostile_layout(chance):
    """Return a well-formed header whose values have the wrong type or size."""
    architecture = chance.choice(ARCHITECTURES)
    metadata = {key.replace("llama.", f"{architecture}."): encode(value) for key, value in small_model.METADATA.items()}
    metadata["general.architecture"] = encode(architecture)
    tensors = small_model.tensors()
    for _ in range(chance.randint(1, 3)):
        match chance.randrange(6):
            case 0:
                metadata[chance.choice(GENERAL)] = chance.choice(VALUES)
            case 1:
                shape = tuple(chance.choice((1, 64, 2**20)) for _ in range(chance.randint(1, 3)))
                names = [*tensors, "blk.x.a", "blk.9.a", "blk.01.a", "blk.0.ssm_a", "per_layer_token_embd.weight"]
                tensors[chance.choice(names)] = TensorShape(0, shape)
            case 2:
                del tensors[chance.choice(list(tensors))]
            case _:
                metadata[f"{architecture}.{chance.choice(SETTINGS)}"] = chance.choice(VALUES)
    return lay_out(metadata, tensors)


def damaged_header(header, chance):
    changed, at = bytearray(header), chance.randrange(len(header))
    match chance.randrange(4):
        case 0:
            changed[at] = chance.choice((0, 1, 8, 9, 255, chance.randrange(256)))
        case 1:
            changed[at : at + 8] = struct.pack("<Q", chance.choice((0, 2**31, 2**40, 2**63, 2**64 - 1)))
        case 2:
            del changed[at + 1 :]
        case 3:
            changed[at:at] = chance.randbytes(chance.randint(1, 16))
    return bytes(changed)


@pytest.mark.parametrize("is_well_formed", [True, False], ids=["values", "bytes"])
def test_a_hostile_header_is_opened_or_refused_in_one_line(is_well_formed, tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HOME", str(tmp_path))
    honest = lay_out({key: encode(value) for key, value in small_model.METADATA.items()}, small_model.tensors())
    opened, refusals = 0, []
    for seed in range(count(30, 500, 50_000)):
        chance = random.Random(seed)
        layout = hostile_layout(chance) if is_well_formed else honest
        header = layout.header if is_well_formed else damaged_header(layout.header, chance)
        try:
            model = open_header(header, chance.choice((layout.nbytes, 2**64 - 1)))
            write_vocabulary(model.weights).unlink()
            opened += 1
        except DsdError as error:
            refusals.append(str(error))
    assert opened
    assert refusals
    assert [text for text in refusals if not text.isprintable() or len(text) > 600] == []


def open_hybrid(sizes):
    metadata = {key: encode(value) for key, value in small_model.METADATA.items()}
    metadata |= {f"llama.{key}": struct.pack("<IQ", 10, size) for key, size in sizes.items()}
    layout = lay_out(metadata, {**small_model.tensors(), "blk.0.ssm_a": TensorShape(0, (64,))})
    return open_header(layout.header, layout.nbytes)


@pytest.mark.parametrize("key", ["ssm.inner_size", "attention.indexer.key_length", "attention.key_length"])
@pytest.mark.parametrize("size", [2**32, 2**64 - 1])
def test_a_hyperparameter_beyond_32_bits_is_refused(key, size):
    with pytest.raises(InvalidWeights, match=f"{key} is too large"):
        open_hybrid({key: size})


def test_a_recurrent_state_beyond_64_bits_does_not_overflow():
    first, *others = open_hybrid({"ssm.inner_size": 2**32 - 1, "ssm.state_size": 2**32 - 1}).cutter.state_bytes
    assert first > 2**64
    assert not any(others)


def test_a_header_with_too_many_entries_is_refused_unread():
    with pytest.raises(InvalidWeights, match="tensors or keys"):
        open_header(b"GGUF" + struct.pack("<IQQ", 3, 0, MAX_ENTRIES + 1), 2**40)


def test_a_mutated_hash_list_is_refused_or_consistent(model_file, tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HOME", str(tmp_path))
    offer = make_offer(find(str(model_file)), None, lambda nbytes: None, with_head=False)
    honest = weights_pb2.HashList.FromString(offer.items[bytes.fromhex(offer.root)])
    del honest.files[0].samples[:], honest.files[0].extents[3:]
    refused = 0
    for seed in range(rounds := count(60, 1000, 100_000)):
        chance, message = random.Random(seed), weights_pb2.HashList()
        message.CopyFrom(honest)
        part = chance.choice([message.files[0], chance.choice(message.files[0].extents)])
        with suppress(DecodeError):
            part.ParseFromString(mutate(part, chance))
        try:
            files = decode_list(mutate(message, chance) if seed % 4 == 0 else message.SerializeToString())
        except InvalidWeights:
            refused += 1
            continue
        for file in files[:2]:
            assert all(sum(chunk.length for chunk in extent.chunks()) == extent.length for extent in file.extents)
            assert all(extent.stop <= file.size for extent in file.extents)
    assert 0 < refused < rounds


async def test_a_mutated_request_gets_a_typed_error_or_offered_bytes(swarm, model_file):
    founder, caller = await swarm.found(model_file), await swarm.join()
    extent, content = caller.model.weights.file.listed.extents[2], model_file.read_bytes()
    honest, outcomes = weights_pb2.ReadRequest(key=extent.key, offset=5, length=100), set()
    async with caller.transport.channel(founder.address, founder.transport.peer_id) as channel:
        read = channel.unary_unary("/dsd.v1.WeightService/Read", response_deserializer=weights_pb2.ReadResponse.FromString)
        for seed in range(count(40, 700, 2000)):
            try:
                reply = await read(mutate(honest, random.Random(seed)), timeout=30)
            except grpc.aio.AioRpcError as error:
                outcomes.add(dict(error.trailing_metadata())[ERROR_KEY])
            else:
                assert reply.content in content[extent.start : extent.stop]
                outcomes.add(bool(reply.content))
    assert outcomes == {"ProtocolError", True, False}


async def test_mutated_replies_never_yield_wrong_bytes(swarm, model_file, monkeypatch):
    monkeypatch.setattr("dsd_engine.weights.sharing.source.DISTRUST_SECONDS", 0.0)
    monkeypatch.setattr("dsd_engine.weights.sharing.source.RETRY_SECONDS", 0.0)
    founder, joiner = await swarm.found(model_file), await swarm.join()
    shared, chance, outcomes = joiner.model.weights.file.model, random.Random(0), set()

    async def tamper(reply):
        with suppress(DecodeError):
            if chance.random() < 0.5:
                reply.ParseFromString(mutate(reply, chance))

    founder.tap.tamper = tamper
    root = bytes.fromhex(shared.root)
    tensor = shared.files[0].listed.extents[2].chunk(0)
    for number in range(count(20, 200, 600)):
        chunk = tensor if number % 4 else Chunk(root, 0, None, root)
        try:
            content = await joiner.run(lambda chunk=chunk: shared.download(chunk).result())
            outcomes.add(hashlib.sha256(content).digest() == chunk.sha256)
        except NoPeers:
            outcomes.add("refused")
    assert outcomes == {True, "refused"}
