"""The `/set` command of `dsd-client chat`, which changes the sampling parameters and the token limit."""

from dataclasses import replace

from dsd_client.cli.commands.options import GenerationOptions
from dsd_core.errors import UsageError
from dsd_core.speculation.sampling.sampling import SamplingParams

LIMIT = "max_new_tokens"
SETTINGS: dict[str, type[int] | type[float]] = {
    "temperature": float,
    "top_p": float,
    "top_k": int,
    "min_p": float,
    "repetition_penalty": float,
    "frequency_penalty": float,
    "presence_penalty": float,
    "seed": int,
    LIMIT: int,
}
ALIASES = {"repeat_penalty": "repetition_penalty", "num_predict": LIMIT, "max_tokens": LIMIT}
"""The names that Ollama and OpenAI use."""
UNSET = {"seed": "random", LIMIT: "no limit"}
DEFAULT = "default"


def apply_set(options: GenerationOptions, defaults: SamplingParams, typed: str) -> tuple[GenerationOptions, str]:
    """Return the options after `/set [parameter] [NAME [VALUE]]`, and the lines to show. `defaults` are the model's.

    Raises UsageError for an unknown name or a value that is out of range.
    """
    words = typed.lower().removeprefix("parameter").split()
    if not words:
        return options, "\n".join(_describe(options, defaults, name) for name in SETTINGS)
    name = words[0].lstrip("-").replace("-", "_")
    name = ALIASES.get(name, name)
    if name == "system":
        raise UsageError("The system prompt has its own command", "write /system TEXT")
    if name not in SETTINGS:
        raise UsageError(f"There is no setting {words[0]}", "/set lists them")
    if len(words) > 1:
        options = _with_value(options, name, _parse(name, " ".join(words[1:])))
    return options, _describe(options, defaults, name)


def _parse(name: str, typed: str) -> float | None:
    if typed == DEFAULT:
        return None
    try:
        return SETTINGS[name](typed)
    except ValueError:
        kind = "whole number" if SETTINGS[name] is int else "number, such as 0.7"
        raise UsageError(f"{name} cannot be {typed}", f"write a {kind}", DEFAULT) from None


def _with_value(options: GenerationOptions, name: str, value: float | None) -> GenerationOptions:
    if name != LIMIT:
        sampling = {**options.sampling, name: value}
        return replace(options, sampling={each: given for each, given in sampling.items() if given is not None})
    if value is not None and value < 1:
        raise UsageError(f"{LIMIT} is {value}", "it must be at least 1", DEFAULT)
    return replace(options, limit=None if value is None else int(value))


def _describe(options: GenerationOptions, defaults: SamplingParams, name: str) -> str:
    sampling = replace(defaults, **options.sampling)  # This checks the ranges.
    value = options.limit if name == LIMIT else getattr(sampling, name)
    return f"{name} is {UNSET[name] if value is None else value}"
