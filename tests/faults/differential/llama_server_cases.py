"""A request for each field that llama-server documents, and generated ones."""

from dataclasses import replace
from random import Random

from tests.faults.differential.comparison import Case
from tests.faults.differential.generated import PROMPT, SCHEMA, SEEDS, TOOL, history, sampling, text, turns

GREEDY = {"model": "kelp", "temperature": 0, "n_predict": 8}
FIELDS = {
    "prompt": ([104, 105], [104, "i"], ["a", "b"]), "temperature": (-1,), "dynatemp_range": (0, 0.5), "dynatemp_exponent": (2,),
    "top_k": (40, 40.0), "top_p": (0.5,), "min_p": (0.1,), "n_predict": (1, 4.0, 0), "n_indent": (2,), "n_keep": (4,),
    "n_cmpl": (1,), "n_cache_reuse": (0,), "stream": (True,), "stop": (["e", "q"],), "typical_p": (1, 0.5),
    "repeat_penalty": (1.3,), "presence_penalty": (1.5,), "frequency_penalty": (0.7,), "dry_multiplier": (0, 0.8),
    "dry_base": (2,), "dry_allowed_length": (3,), "dry_penalty_last_n": (8,), "dry_sequence_breakers": (["."],),
    "xtc_probability": (0, 0.5), "xtc_threshold": (0.2,), "mirostat": (0, 2), "mirostat_tau": (4,), "mirostat_eta": (0.2,),
    "grammar": ("", 'root ::= "a"'), "seed": (7, -1), "ignore_eos": (False, True), "n_probs": (0, 2), "min_keep": (0, 2),
    "logit_bias": ([[97, 50]], {"97": 50}, [[97, False]], [["a", 50]]), "t_max_predict_ms": (5000,), "id_slot": (0,),
    "cache_prompt": (False,), "return_tokens": (True,), "samplers": (["top_k", "temperature"],), "timings_per_token": (True,),
    "return_progress": (True,), "post_sampling_probs": (True,), "response_fields": (["content", "timings/prompt_n"],),
    "lora": ([],),
}  # fmt: skip
CHAT_FIELDS = {
    "stream": True, "chat_template_kwargs": {"enable_thinking": False}, "reasoning_format": "auto", "logprobs": True,
    "parallel_tool_calls": False, "tools": [TOOL], "add_generation_prompt": False,
}  # fmt: skip
PENALTIES = {"repeat_penalty": 1.1, "presence_penalty": 0.5, "frequency_penalty": 0.5}


def completion(path="/completion", **fields):
    return Case(path, GREEDY | {"prompt": PROMPT} | fields)


def chat(**fields):
    return Case("/v1/chat/completions", GREEDY | {"messages": turns(PROMPT)} | fields)


def infill(**fields):
    return Case("/infill", GREEDY | {"input_prefix": "def add(", "input_suffix": "return"} | fields)


def embed(path="/v1/embeddings", **fields):
    return Case(path, {"model": "coral", "input": "Bees make honey."} | fields)


def generated(random):
    fields = sampling(random) | {"stream": random.random() < 0.5}
    usage = {"stream_options": {"include_usage": True}}
    return random.choice([
        completion(prompt=text(random), **fields),
        completion("/v1/completions", prompt=text(random), **fields, **usage),
        chat(messages=history(random), **fields, **usage),
        infill(input_prefix=text(random), input_suffix=text(random), **fields),
        embed(input=[text(random) for _ in range(random.randint(1, 4))]),
    ])  # fmt: skip


CASES = {
    **{f"{name}={value}": completion(**{name: value}) for name, values in FIELDS.items() for value in values},
    **{f"repeat_last_n={count}": completion(repeat_last_n=count, **PENALTIES) for count in (0, 3, 64, 500, -1, -2)},
    **{f"chat {name}": chat(**{name: value}) for name, value in CHAT_FIELDS.items()},
    "json_schema": replace(completion(json_schema=SCHEMA), is_random=True),
    "chat response_format": replace(chat(response_format={"type": "json_object", "schema": SCHEMA}), is_random=True),
    "chat continued answer": chat(messages=turns("Hi", "Hel")),
    "chat history that fits": chat(messages=turns(*["." * 35] * 21)),
    "chat history that does not fit": chat(messages=turns(*["." * 35] * 31)),
    "long prompt": completion(prompt="." * 2000),
    "unknown model": completion(model="absent"),
    "infill": infill(),
    "infill prompt": infill(prompt="a, b"),
    "infill empty suffix": infill(input_suffix=""),
    "infill input_extra": infill(input_extra=[{"filename": "a.py", "text": "import os"}]),
    **{
        f"tokenize {name}={value}": Case("/tokenize", {"content": "a<|im_end|>", name: value})
        for name in ("add_special", "parse_special", "with_pieces")
        for value in (False, True)
    },
    "detokenize": Case("/detokenize", {"tokens": [104, 105, 259]}),
    "embed": embed(input=["Bees make honey.", "a"]),
    "embed accents": embed(input="a naïve fox"),
    "embed base64": embed(encoding_format="base64"),
    "embed token ids": embed(input=[101, 2000, 102]),
    "embed long": embed(input="tide " * 700),
    "/embedding": embed("/embedding"),
    "/apply-template": replace(chat(), path="/apply-template"),
    **{path: Case(path, method="GET") for path in ("/health", "/v1/models", "/props", "/slots", "/lora-adapters")},
    **{f"seed {seed}": generated(Random(seed)) for seed in SEEDS},
}
