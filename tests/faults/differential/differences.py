"""The differences that remain. Each stands under the first cell of its row in the table of docs/HTTP.md."""

STATUS, LENGTH, TEXT, VECTORS = {"status"}, {"prompt tokens"}, {"text"}, {"vectors"}
CONTEXT = {"context"}

ABSENT_FIELDS = {
    ("/api/show",): {"model_info", "tensors"},
    ("/completion", "/infill"): {"generation_settings", "has_new_line", "id_slot", "prompt"},
    ("/v1/completions", "/v1/chat/completions"): {"system_fingerprint", "timings"},
    ("/v1/embeddings",): {"encoding_format"},
    ("/v1/models",): {"models", "aliases", "meta"},
}
"""The response fields that the gateway lacks on these routes, wholly or in part."""

OLLAMA = {
    "Default sampling": {"default penalty": TEXT | CONTEXT},
    "`repeat_last_n`": {"options.repeat_last_n=-1": TEXT | CONTEXT},
    "Other samplers": {"options.typical_p=0.7": STATUS},
    "Long histories": {"many turns that do not fit": LENGTH},
    "Long prompts": {"long message": STATUS, "long raw prompt": STATUS},
    "Long texts to embed": {"/v1/embeddings long": STATUS},
    "The end of the context": {"answer beyond the context": TEXT},
    "Prompt format": {
        **dict.fromkeys(("tools", "tool without a type", "tool twice", "tool result", "two user messages"), LENGTH),
        "images": LENGTH | CONTEXT,
    },
    "A last message from the assistant": {"format after an answer": LENGTH},
    "Stop strings": {"65 stop strings": STATUS},
    "Embedding with a chat model": {"embed with a chat model": STATUS},
    "Other origins under `/v1`": {"extension under /v1": STATUS},
    "Loops and functions in `template`": {"template loop": STATUS},
    "An empty `suffix`": {"empty suffix": TEXT | LENGTH | CONTEXT},
    "Tool names": {"tool with a blank in its name": STATUS},
    "Requests without effect": {f"{r} {field}": STATUS for r in ("generate", "chat") for field in ("model=", "think=True")},
    "Statuses": dict.fromkeys(("options.temperature=hot", "generate model=coral", "chat model=coral"), STATUS),
    "Managing models": {"copy": STATUS, "delete": STATUS},
    "Accents in a text to embed": {"embed accents": VECTORS},
    "`/v1/completions`": {"/v1/completions": LENGTH},
}
LLAMA_SERVER = {
    "`repeat_last_n`": dict.fromkeys(
        ("repeat_penalty=1.3", "presence_penalty=1.5", "frequency_penalty=0.7", "repeat_last_n=-1"), TEXT
    ),
    "Other samplers": dict.fromkeys(
        ("dynatemp_range=0.5", "typical_p=0.5", "dry_multiplier=0.8", "xtc_probability=0.5", "mirostat=2", "min_keep=2"), STATUS
    ),
    "Other fields of llama.cpp": dict.fromkeys(
        (
            'grammar=root ::= "a"',
            "n_probs=2",
            "return_tokens=True",
            "logit_bias=[['a', 50]]",
            "prompt=[104, 'i']",
            "prompt=['a', 'b']",
            "embed token ids",
        ),
        STATUS,
    ),
    "Other routes of llama.cpp": dict.fromkeys(("/props", "/slots", "/lora-adapters", "/apply-template", "/embedding"), STATUS),
    "Prompt format": {"chat tools": LENGTH, "infill input_extra": LENGTH},
    "`n_predict: 0`": {"n_predict=0": TEXT},
    "Response fields": {"chat logprobs": {"fields"}},
    "Long texts to embed": {"embed long": STATUS},
    "A last message from the assistant": {"chat continued answer": TEXT | LENGTH},
    "Statuses": {"unknown model": STATUS, "temperature=-1": STATUS},
}


def expected(rows, name):
    """Return the aspects in which the case `name` differs."""
    return {aspect for cases in rows.values() for aspect in cases.get(name, ())}
