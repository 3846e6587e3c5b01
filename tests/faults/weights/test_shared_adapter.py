"""Two PCs serve a LoRA adapter with `dsd up`, although only the first has its folder and that of its base."""

import json

import numpy as np
import pytest

from dsd_engine.loader.find import find_model
from tests.conftest import LAYERS, build_model, save
from tests.engine.weights.logits import span_logits
from tests.engine.weights.sharing.test_folders import write_adapter
from tests.faults.home.machines import lan  # noqa: F401

# ruff: noqa: F811

PROMPT, NEW_TOKENS = "Hello there", 12
ROUNDING = 0.05
"""How far passes of other sizes may leave a greedy token's logit below the best one. Logits deviate by 2."""


def add_machine(lan, name, hidden=None):
    """Add a PC with PyTorch, its own cache and no hub. To it, the directory `hidden` is empty."""
    machine = lan.machine(name, memory="2")
    (machine.directory / "sitecustomize.py").unlink()
    cache = machine.directory / "cache"
    machine.environment |= {"HF_HOME": str(cache), "HF_HUB_CACHE": str(cache / "hub"), "HF_HUB_OFFLINE": "1"}
    if hidden:  # `ip netns exec` gives each command its own mounts.
        wrapper = machine.script("hide", f'mount -t tmpfs none {hidden} && exec "$@"')
        machine.program.insert(0, str(wrapper))
    return machine


def serve_and_generate(first, second, name, num_layers):
    """Split the model `name` over two machines, and return the tokens that the second one's user gets."""
    middle = num_layers // 2
    founder = first.up(name, "--layers", f"0:{middle}", "--drafter", "none")
    member = second.up(*founder.invitations[1], "--layers", f"{middle}:{num_layers}", "--drafter", "none")
    member.wait_for("^serving: ")
    second.program[-1] = "dsd_client"
    options = "--json", "--drafter", "none", "--temperature", "0", "--max-new-tokens", str(NEW_TOKENS)
    done = second.dsd("generate", *founder.invitations[1][:2], *options, PROMPT)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)["token_ids"]


def shortfall(name, prompt, answer):
    """Return how far the worst token of `answer` lies below the choice of the model on this machine, in logits."""
    logits = span_logits(find_model(name), np.array(prompt + answer))[len(prompt) - 1 : -1]
    return float((logits.max(axis=1) - logits[range(len(answer)), answer]).max())


@pytest.mark.parametrize("suffix", ["", ":Q8_0"], ids=["PyTorch", "llama.cpp"])
def test_the_second_machine_serves_an_adapter_that_only_the_first_has(lan, quiet, tokenizer, suffix):
    first = add_machine(lan, "first")
    second = add_machine(lan, "second", hidden=first.directory)
    base, prompt = first.directory / "base", tokenizer.encode(PROMPT)
    save(build_model("llama", len(tokenizer)), tokenizer, base)
    adapter = write_adapter(first.directory / "lora", "base")

    answer = serve_and_generate(first, second, f"./lora{suffix}", LAYERS)

    assert shortfall(f"{adapter}{suffix}", prompt, answer) < ROUNDING
    assert shortfall(f"{base}{suffix}", prompt, answer) > 10 * ROUNDING, "the base alone answers differently"
    spans = [path.name for path in second.directory.glob("cache/dsd/spans/*/*.gguf")]
    assert spans == [f"{LAYERS // 2}-{LAYERS}.gguf"]
