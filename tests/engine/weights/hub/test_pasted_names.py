"""Pasted links, names and codes are understood."""

import pytest

from dsd_core.network.joining.join_code import JoinCode
from dsd_core.network.seeds import Seeds
from dsd_engine.weights.gguf.choice import choose
from dsd_engine.weights.hub.names import HubName, strip_hub_url
from dsd_launcher.model_names import model_name

HUB = "https://huggingface.co/org/Tiny-GGUF"
FILES = ["tiny-Q8_0.gguf", "tiny-Q4_K_M.gguf", *(f"Q6_K/tiny-Q6_K-0000{part}-of-00002.gguf" for part in (1, 2))]


@pytest.mark.parametrize(
    ("rest", "revision", "file"),
    [
        ("/blob/main/tiny-Q8_0.gguf", "", 0),
        ("/resolve/main/tiny-Q8_0.gguf?download=true", "", 0),
        ("/blob/refs%2Fpr%2F1/tiny-Q8_0.gguf", "refs/pr/1", 0),
        ("?show_file_info=tiny-Q8_0.gguf", "", 0),
        (":Q8_0\N{ZERO WIDTH SPACE}\n", "", 0),
        ("/blob/main/Q6_K/tiny-Q6_K-00002-of-00002.gguf", "", 2),
        ("/tree/v2/Q6_K", "v2", 2),
        *((rest, "", 1) for rest in ("/tree/main", "/blob/main/README.md", "?library=llama-cpp#use", "/discussions/3")),
    ],
)
def test_the_address_of_a_page_names_its_model(rest, revision, file):
    name = HubName.parse(strip_hub_url(HUB + rest))
    assert (name.repository_id, name.revision) == ("org/Tiny-GGUF", revision)
    assert choose(FILES, name.quantisation, "")[0] == FILES[file]


def test_a_file_keeps_the_invisible_characters_of_its_name(tmp_path):
    (path := tmp_path / "a\N{ZERO WIDTH NON-JOINER}b.gguf").touch()
    assert strip_hub_url(str(path)) == str(path)


@pytest.mark.parametrize(
    "name",
    ["Qwen3-30B-A3B-Instruct-2507", "Mistral-Small-Instruct-2409", "deepseek-r1-distill-qwen-7b", "Meta-Llama-3.1-8B-Instruct"],
)
def test_a_models_name_is_not_taken_for_a_join_code(name):
    assert model_name(name) == name


@pytest.mark.parametrize("mark", ["\u200b", "\u200e", "\u2060", "\ufeff", "\u00ad", "\ufe0f"])
def test_invisible_characters_in_a_join_code_are_ignored(mark):
    code = JoinCode.from_digest(bytes(range(20)))
    text = code.encode()
    assert JoinCode.parse(mark + text[:8] + mark + text[8:] + mark) == code
    assert Seeds.parse([f"{text}{mark}@127.0.0.1:4100{mark}"]) == Seeds.parse([f"{text}@127.0.0.1:4100"])
