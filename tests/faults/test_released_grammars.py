"""A released last stage obeys today's grammars, or the request fails: a4d195b misspells forced text with SentencePiece."""

import pytest

from dsd_client.client import Client
from dsd_core.errors import DsdError
from tests.client.gateway.test_constrained_families import ASKED, NOTE, VALID
from tests.releases import node
from tests.tokenizer_families import build_family

pytestmark = pytest.mark.faults("releases")

TOOLS = [{"type": "function", "function": {"name": "note", "parameters": NOTE}}]


@pytest.mark.parametrize("released", ["a4d195b", "4ee3588"], indirect=True)
@pytest.mark.parametrize("family", ["bpe-gguf", "sentencepiece-gguf"])
async def test_no_wrong_output_comes_from_a_released_stage(released, family, quiet, tmp_path):
    model = str(build_family(family, tmp_path))
    with node(released, tmp_path / "node", "--model", model, "--layers", "0:4", "--no-lan") as address:
        async with Client([address], model, "none") as client:
            if family == "bpe-gguf" or not released.name.startswith("a4d195b"):
                assert (await client.chat(ASKED["messages"], schema=NOTE)).value in VALID
                assert (await client.chat(ASKED["messages"], tools=TOOLS, tool_choice="required")).calls[0].values in VALID
            else:
                for options in ({"schema": NOTE}, {"tools": TOOLS, "tool_choice": "required"}):
                    with pytest.raises(DsdError, match="breaks the grammar; upgrade that node"):
                        await client.chat(ASKED["messages"], **options)
