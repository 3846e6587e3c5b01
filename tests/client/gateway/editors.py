"""The requests that editors' autocomplete sends with its default settings, after each plugin's source."""

QWEN_STOPS = [
    "<|endoftext|>", "<|fim_prefix|>", "<|fim_middle|>", "<|fim_suffix|>", "<|fim_pad|>", "<|repo_name|>", "<|file_sep|>",
    "<|im_start|>", "<|im_end|>",
]  # fmt: skip
"""The stop strings of Continue's template for Qwen's code models (`AutocompleteTemplate.ts`)."""


def chunks(*texts):
    return [{"text": text, "time": 1767225600000, "filename": f"/work/{number}.py"} for number, text in enumerate(texts)]


def llama_vscode_warm_up(extra):
    """`/infill` as `llama-server.ts` sends it when its ring of chunks changes. It never names a model."""
    gap = {"input_prefix": "", "input_suffix": "", "input_extra": extra, "prompt": ""}
    limits = {"n_predict": 0, "t_max_prompt_ms": 500, "t_max_predict_ms": 1}
    return gap | limits | {"id_slot": 0, "samplers": [], "cache_prompt": True}


def llama_vscode(prefix, suffix, line, extra):
    """`/infill` for a keystroke. `n_cmpl` is the setting `max_parallel_completions`."""
    gap = {"input_prefix": prefix, "input_suffix": suffix, "input_extra": extra, "prompt": line}
    sampling = {"top_k": 40, "top_p": 0.99, "samplers": ["top_k", "top_p", "infill"]}
    limits = {"n_predict": 128, "n_cmpl": 3, "n_indent": 4, "t_max_prompt_ms": 500, "t_max_predict_ms": 500}
    return gap | sampling | limits | {"id_slot": 0, "stream": False, "cache_prompt": True}


def continue_ollama(model, prefix, suffix, *, knows_suffix):
    """`/api/generate` of `Ollama.ts`. Until `/api/show` has answered with `.Suffix`, Continue writes the FIM tokens itself."""
    options = {"temperature": 0.01, "num_predict": 4096, "stop": QWEN_STOPS, "num_ctx": 8192}
    prompt = {"prompt": prefix, "suffix": suffix} if knows_suffix else {"prompt": _raw(prefix, suffix), "raw": True}
    return {"model": model, **prompt, "options": options, "keep_alive": 1800}


def continue_llama_cpp(prefix, suffix):
    """`/completion` of `LlamaCpp.ts`, which names no model."""
    return {"prompt": _raw(prefix, suffix), "stream": True, "n_predict": 4096, "stop": QWEN_STOPS, "temperature": 0.01}


def _raw(prefix, suffix):
    return f"<|fim_prefix|>{prefix}<|fim_suffix|>{suffix}<|fim_middle|>"
