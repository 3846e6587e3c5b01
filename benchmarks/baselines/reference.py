"""The transformers baseline: greedy `generate` in fp32, on one thread of this process."""

import time

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from dsd_core.backends.pytorch.model import ModelSource


class Reference:
    """A whole model in transformers. Its calls block, so run them in a thread."""

    def __init__(self, source: ModelSource) -> None:
        directory = source.repository.directory
        torch.set_num_threads(1)
        self._model = AutoModelForCausalLM.from_pretrained(directory, dtype=torch.float32).eval()
        self._tokenizer = AutoTokenizer.from_pretrained(directory)

    @torch.inference_mode()
    def seconds(self, prompt: str, tokens: int) -> float:
        """Return the seconds to tokenize `prompt` and generate exactly `tokens` tokens, ignoring EOS."""
        started = time.perf_counter()
        options = {"max_new_tokens": tokens, "min_new_tokens": tokens, "do_sample": False}
        self._model.generate(**self._tokenizer(prompt, return_tensors="pt"), **options)
        return time.perf_counter() - started
