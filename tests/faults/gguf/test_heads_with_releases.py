"""Released nodes and clients in one pipeline with a draft head: the output is that of plain decoding.

Release 4dd0394 has only the PyTorch backend, so it never shares a pipeline with a head. It can share the swarm.
"""

import pytest

from tests.core.backends.llama_cpp.heads.tiny_heads import eagle3_for, tiny_target
from tests.releases import ROOT, answer, node

pytestmark = pytest.mark.rotating

SAMPLED = ("--temperature", "0.8", "--seed", "7")
OFF = ("--speculation", "off")
FIXED = ("--speculation", "blocking", "--lookahead", "3", "--head-drafts", "only")


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """A model with an MTP layer that the release can serve too, and an EAGLE-3 head for it."""
    folder = tmp_path_factory.mktemp("model")
    target = tiny_target("deepseek2", folder)
    return str(target.write(folder / "tiny.gguf")), str(eagle3_for(target).write(folder / "head.gguf"))


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "home"))
    monkeypatch.delenv("DSD_LLAMA_LIBRARY", raising=False)  # These releases do not know the names of 1.0's calls for heads.


@pytest.mark.parametrize(
    ("released", "head", "old_stage", "drafts"),
    [
        ("a4d195b", "mtp", 0, True),
        ("a4d195b", "mtp", 1, True),
        ("a4d195b", "mtp", 2, False),
        ("a4d195b", "eagle3", 1, False),
        ("a4d195b", "eagle3", None, True),
        ("4ee3588", "mtp", 2, True),
        ("4ee3588", "eagle3", 1, True),
        ("6cc9b577", "mtp", 2, True),
        ("6cc9b577", "eagle3", 1, True),
        ("51a1bf0e", "mtp", 2, True),
        ("51a1bf0e", "eagle3", 1, True),
        ("8752fe44", "mtp", 2, True),
        ("8752fe44", "eagle3", 1, True),
        ("71a823b3", "mtp", 2, True),
        ("71a823b3", "eagle3", 1, True),
    ],
    indirect=["released"],
)
def test_a_pipeline_with_a_released_stage_or_client_gives_the_plain_output(released, files, tmp_path, head, old_stage, drafts):
    model, sources = ("--model", files[0]), [released if stage == old_stage else ROOT for stage in range(3)]
    named = ("--draft-head", files[1]) if head == "eagle3" else ()
    with (
        node(sources[0], tmp_path / "0", *model, "--layers", "0:2") as seed,
        node(sources[1], tmp_path / "1", *model, "--layers", "2:4", "--join", seed),
        node(sources[2], tmp_path / "2", *model, "--layers", "4:6", "--join", seed, *named),
    ):
        options = (*model, *SAMPLED)
        plain, fixed, default = (answer(ROOT, tmp_path / "new", seed, *options, *how) for how in (OFF, FIXED, ()))
        of_old_client = answer(released, tmp_path / "old", seed, *options)
    assert plain["token_ids"] == fixed["token_ids"] == default["token_ids"] == of_old_client["token_ids"]
    assert ("head" in fixed["stats"]["drafts"]) == drafts
    if released.name.startswith("a4d195b"):
        assert "head" not in of_old_client["stats"]["drafts"]
    if head == "mtp" and drafts:
        assert fixed["stats"]["drafts"]["head"]["right"] > 0.3


@pytest.mark.parametrize("released", ["4dd0394"], indirect=True)
def test_the_first_release_shares_a_swarm_with_a_head(released, files, tmp_path):
    with (
        node(released, tmp_path / "0", "--layers", "0:8") as seed,
        node(ROOT, tmp_path / "1", "--model", files[0], "--layers", "0:6", "--join", seed),
    ):
        old, new = (answer(source, tmp_path / source.name, seed, "--model", "dsd-embedded") for source in (released, ROOT))
        plain, fixed = (answer(ROOT, tmp_path / "new", seed, "--model", files[0], *how) for how in (OFF, FIXED))
    assert (old["token_ids"], plain["token_ids"]) == (new["token_ids"], fixed["token_ids"])
    assert "head" in fixed["stats"]["drafts"]
