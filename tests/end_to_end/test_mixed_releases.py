"""The latest release and today's code in one swarm. `make faults-releases` runs every release, both ways round."""

import pytest

from tests.releases import RELEASES, ROOT, answer, node


@pytest.mark.parametrize("released", RELEASES[-1:], indirect=True)
def test_both_clients_get_the_same_tokens_from_a_mixed_pipeline(released, tmp_path):
    model = ("--model", "dsd-embedded:F16")  # With PyTorch, importing it four times would take most of the time.
    sampled = (*model, "--temperature", "0.8", "--seed", "7")
    with (
        node(released, tmp_path / "first", *model, "--layers", "0:4") as seed,
        node(ROOT, tmp_path / "second", *model, "--layers", "4:8", "--join", seed),
    ):
        old, new = (answer(source, tmp_path / source.name, seed, *sampled) for source in (released, ROOT))
    assert new["token_ids"]
    assert old["token_ids"] == new["token_ids"]
