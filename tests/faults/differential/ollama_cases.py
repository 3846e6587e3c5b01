"""A request for each field that Ollama documents, and generated ones."""

from dataclasses import replace
from random import Random

from tests.faults.differential.comparison import Case
from tests.faults.differential.generated import IMAGE, PROMPT, SCHEMA, SEEDS, TOOL, history, sampling, text, turns

GREEDY = {"temperature": 0, "num_predict": 8, "repeat_penalty": 1}
OPTIONS = {
    "num_predict": (1, 4.0), "seed": (7, -1, 7.0), "top_k": (40, 40.0, 0, -1, 2.5), "top_p": (0.9, 0, 1.5), "min_p": (0.1,),
    "typical_p": (0.7,), "tfs_z": (0.5,), "mirostat": (2,), "mirostat_tau": (5,), "mirostat_eta": (0.1,),
    "penalize_newline": (True,), "temperature": (-1, "hot"), "repeat_penalty": (1.3, 0.9), "presence_penalty": (1.5, 3),
    "frequency_penalty": (0.7, 3), "stop": (["e", "q"], [], None), "num_keep": (24,), "unknown": (1,),
}  # fmt: skip
LOADING = {"num_ctx": 512, "num_batch": 64, "num_gpu": 0, "main_gpu": 0, "use_mmap": True, "num_thread": 1, "numa": False}
SHARED = {
    "model": ("kelp:latest", "KELP", "library/kelp", "absent", "", "coral"), "stream": (True, None), "think": (False, True),
    "format": ("", None, SCHEMA), "keep_alive": ("10m", -1, 600.5), "logprobs": (True,), "top_logprobs": (21,),
    "truncate": (False,), "shift": (False,), "unknown": (1,),
}  # fmt: skip
TEMPLATES = {
    "prompt": "{{ .Prompt }}",
    "conditions": "{{- if .System }}[{{ .System }}] {{ else }}none{{ end -}}\n Q: {{.Prompt}} A:{{ .Response }} end",
    "loop": "{{ range .Messages }}{{ .Content }}{{ end }}",
}
HOSTS = ("host.docker.internal:11434", "app.localhost", "10.0.2.2:11434", "0.0.0.0:11434", "chat.example")
ORIGINS = (
    "app://obsidian.md", "file://", "tauri://localhost", "vscode-webview://a", "vscode-file://vscode-app",
    "http://localhost:3000", "https://127.0.0.1", "https://chat.example", "null", "chrome-extension://a",
)  # fmt: skip
CALL = {"role": "assistant", "tool_calls": [{"function": {"name": "clock", "arguments": {}}}]}
DOCUMENT = "sand " * 175
"""The document fills more than seven eighths of the context."""


def generate(options=None, **fields):
    body = {"model": "kelp", "prompt": PROMPT, "stream": False, "options": GREEDY | (options or {})}
    return Case("/api/generate", body | fields)


def chat(options=None, **fields):
    body = {"model": "kelp", "messages": turns(PROMPT), "stream": False, "options": GREEDY | (options or {})}
    return Case("/api/chat", body | fields)


def long_chat(*texts, **fields):
    """Allow a long completion, for which space could be reserved, and stop it at its first token."""
    return chat({"num_predict": 300, "stop": list("abcdefghijklmnopqrstuvwxyz")}, messages=turns(*texts), **fields)


def embed(path="/api/embed", **fields):
    return Case(path, {"model": "coral", "input": "Bees make honey."} | fields)


def generated(random):
    options, stream = sampling(random), random.random() < 0.5
    return random.choice([
        chat(options, messages=history(random), stream=stream),
        generate(options, prompt=text(random), raw=True, stream=stream),
        generate(options, prompt=text(random), system=text(random), context=list(text(random).encode()), stream=stream),
        generate(options, prompt=text(random), suffix=text(random), stream=stream),
        embed(input=[text(random) for _ in range(random.randint(1, 4))]),
    ])  # fmt: skip


CASES = {
    **{f"options.{name}={value}": generate({name: value}) for name, values in OPTIONS.items() for value in values},
    **{f"options.repeat_last_n={n}": generate({"repeat_last_n": n, "repeat_penalty": 1.3}) for n in (0, 3, 64.0, 500, -1)},
    **{f"{r.__name__} {key}={each}": r(**{key: each}) for r in (generate, chat) for key in SHARED for each in SHARED[key]},
    **{f"template {name}": generate(template=template, system="Be brief.") for name, template in TEMPLATES.items()},
    "template with suffix": generate(template="{{ .Suffix }}|{{ .Prompt }}", suffix="end"),
    "template with context": generate(template=TEMPLATES["prompt"], context=[104, 105]),
    "default penalty": generate({"repeat_penalty": None}),
    "high temperature": replace(generate({"temperature": 2.5, "top_k": 5}), is_random=True),
    "json": replace(generate(format="json"), is_random=True),
    "top_logprobs": chat(logprobs=True, top_logprobs=3),
    "system": generate(system="Be brief."),
    "suffix": generate(suffix="end"),
    "empty suffix": generate(suffix=""),
    "all fields empty": generate(suffix="", system="", template="", context=[], images=[]),
    "raw": generate(raw=True),
    "raw with system": generate(raw=True, system="Be brief."),
    "raw with context": generate(raw=True, context=[104]),
    "raw with template": generate(raw=True, template=TEMPLATES["prompt"]),
    "context": generate(context=[104, 105]),
    "images": generate(images=[IMAGE]),
    "no prompt": generate(prompt=""),
    "no messages": chat(messages=[]),
    "tools": chat(tools=[TOOL]),
    "tool with a blank in its name": chat(tools=[TOOL | {"function": TOOL["function"] | {"name": "a clock"}}]),
    "tool result": chat(messages=[*turns("Time?"), CALL, {"role": "tool", "tool_name": "clock", "content": "9"}]),
    "past thinking": chat(messages=[*turns("a"), {"role": "assistant", "content": "b", "thinking": "c"}, *turns("d")]),
    "continued answer": chat(messages=turns("Hi", "Hel")),
    "format after an answer": replace(chat(messages=turns("Hi", "Hello"), format=SCHEMA), is_random=True),
    "names in capitals": Case("/api/generate", {name.title(): value for name, value in generate().body.items()}),
    "message in capitals": chat(messages=[{"Role": "user", "Content": "Hi"}]),
    "tool without a type": chat(tools=[TOOL | {"type": ""}]),
    "tool twice": chat(tools=[TOOL, TOOL]),
    "65 stop strings": generate({"stop": list(map(str, range(65)))}),
    "embed with a chat model": embed(model="kelp"),
    "extension under /v1": Case("/v1/models", None, {"Origin": ORIGINS[-1]}, "GET"),
    "role in capitals": chat(messages=[{"role": "User", "content": "Hi"}]),
    "unknown role": chat(messages=[{"role": "page", "content": "Hi"}]),
    "null fields": chat(messages=[{"role": "user", "content": "Hi", "images": None, "tool_calls": None}], tools=None),
    "two user messages": chat(messages=turns("a") + turns("b")),
    "document": long_chat(DOCUMENT, "OK.", "What is it?"),
    "document that nearly fills the context": long_chat(DOCUMENT + "." * 80, "OK.", "What is it?"),
    "document two turns ago": long_chat(DOCUMENT, "OK.", "What?", "Sand.", "Sure?"),
    "document after old turns": long_chat("." * 300, "." * 300, DOCUMENT, "OK.", "What?", "Sand.", "Sure?"),
    "document as an answer": long_chat("." * 300, DOCUMENT, "What is it?"),
    "many turns that fit": long_chat(*["." * 35] * 21),
    "many turns that do not fit": long_chat(*["." * 35] * 31),
    "long history without truncate": long_chat(*["." * 35] * 31, truncate=False),
    "long message": long_chat(DOCUMENT * 2),
    "long raw prompt": generate(prompt=DOCUMENT * 2, raw=True),
    "long prompt without truncate": generate(prompt=DOCUMENT * 2, truncate=False),
    "answer beyond the context": generate(prompt="." * 1020, raw=True),
    **{f"embed {texts}": embed(input=texts) for texts in ("a", ["a", "b"], ["a", "", "b"], [], "", None, [1])},
    **{f"embed dimensions={count}": embed(dimensions=count) for count in (32, 0, 999)},
    "embed accents": embed(input="a naïve fox"),
    "embed options": embed(keep_alive="10m", options={"temperature": 0}),
    "embed long": embed(input="tide " * 700),
    "embed long without truncate": embed(input="tide " * 700, truncate=False),
    "embeddings": embed("/api/embeddings", prompt="Bees make honey."),
    "embeddings empty": embed("/api/embeddings", prompt=""),
    "/v1/embeddings": embed("/v1/embeddings"),
    "/v1/embeddings long": embed("/v1/embeddings", input="tide " * 700),
    "/v1/chat/completions": replace(chat(max_tokens=4), path="/v1/chat/completions", is_random=True),
    "/v1/completions": replace(generate(max_tokens=4), path="/v1/completions", is_random=True),
    **{f"show {name}": Case("/api/show", {"model": name}) for name in ("kelp", "coral", "absent")},
    "show verbose": Case("/api/show", {"name": "kelp", "verbose": True}),
    **{path: Case(path, method="GET") for path in ("/", "/api/version", "/api/tags", "/api/ps", "/v1/models/kelp")},
    "copy": Case("/api/copy", {"source": "kelp", "destination": "kelp"}),
    "delete": Case("/api/delete", {"model": "absent"}, method="DELETE"),
    **{f"host {host}": Case("/api/version", None, {"Host": host}, "GET") for host in HOSTS},
    **{f"origin {origin}": Case("/api/version", None, {"Origin": origin}, "GET") for origin in ORIGINS},
    "preflight": Case("/api/chat", None, {"Origin": ORIGINS[0], "Access-Control-Request-Method": "POST"}, "OPTIONS"),
    **{f"seed {seed}": generated(Random(seed)) for seed in SEEDS},
    # These come last, because Ollama loads the model again after them.
    "options for loading": generate(LOADING),
    "unload": generate(prompt="", keep_alive=0),
}
