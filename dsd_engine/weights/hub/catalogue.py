"""Well-known GGUF models under short names. No repository needs an access token."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Entry:
    hub_name: str
    file_gigabytes: float
    cache_gigabytes: float
    """About how much KV cache and recurrent state a node's default sizing adds, from the model's dimensions."""
    drafter: str = ""
    """The short title of the draft model that `--drafter auto` chooses from its header, or "" if it is too small for one."""
    head: str = ""
    """The kind of draft head that is published for it, or ""."""
    head_repository: str = ""
    """The repository of that head, if the model's own has none. Its licence must allow commercial use."""
    disk_gigabytes: float = 0.0
    """The part of the file that is a lookup table, which llama.cpp reads from the disk row by row."""
    smaller_quantisation: str = ""
    """The quantisation of a smaller file in its repository, which the advice for a longer context may name; or ""."""

    @property
    def loaded_bytes(self) -> int:
        """The weights that take memory."""
        return int(1e9 * (self.file_gigabytes - self.disk_gigabytes))


CATALOGUE = {
    "smollm2": Entry("HuggingFaceTB/SmolLM2-135M-Instruct:Q8_0", 0.145, 0.4),
    "qwen2.5-coder-1.5b": Entry("ggml-org/Qwen2.5-Coder-1.5B-Q8_0-GGUF:Q8_0", 1.647, 0.5),  # A base model, for autocomplete.
    "qwen3-8b": Entry("Qwen/Qwen3-8B-GGUF:Q4_K_M", 5.03, 2.4, "Qwen3-0.6B"),
    "qwen3-coder-30b": Entry("unsloth/Qwen3-Coder-30B-A3B-Instruct-GGUF:Q4_K_M", 18.56, 1.6, "Qwen3-0.6B"),
    "qwen3.5-4b": Entry("unsloth/Qwen3.5-4B-GGUF:Q4_K_M", 2.74, 1.8, "Qwen3.5-0.8B"),
    "qwen3.5-9b": Entry("unsloth/Qwen3.5-9B-GGUF:Q4_K_M", 5.68, 1.8, "Qwen3.5-0.8B"),
    "qwen3.6-35b": Entry(
        "unsloth/Qwen3.6-35B-A3B-GGUF:Q4_K_M", 22.13, 2.0, "Qwen3.5-0.8B", "mtp", "ggml-org/Qwen3.6-35B-A3B-GGUF"
    ),
    "qwen3.8-27b": Entry("unsloth/Qwen3.8-27B-GGUF:Q4_K_M", 16.46, 4.8, "Qwen3.5-0.8B", "mtp", smaller_quantisation="IQ4_XS"),
    "gemma4-12b": Entry("unsloth/gemma-4-12b-it-GGUF:Q4_K_M", 7.12, 2.5, "gemma-4-E2B"),
    "gemma4-26b": Entry(
        "unsloth/gemma-4-26B-A4B-it-GGUF:Q4_K_M", 16.95, 1.6, "Qwen3-0.6B", "dflash", "ggml-org/gemma-4-26B-A4B-it-GGUF"
    ),
    "gemma4-31b": Entry(
        "unsloth/gemma-4-31B-it-GGUF:Q4_K_M", 18.3, 6.2, "gemma-4-E2B", "dflash", "ggml-org/gemma-4-31B-it-GGUF"
    ),
    "gpt-oss-20b": Entry("ggml-org/gpt-oss-20b-GGUF:MXFP4", 12.11, 0.6, "Qwen3-0.6B", "eagle3"),
    "gpt-oss-120b": Entry("ggml-org/gpt-oss-120b-GGUF:MXFP4", 63.39, 0.8, "Qwen3-0.6B", "eagle3"),
    "llama3.1-8b": Entry("bartowski/Meta-Llama-3.1-8B-Instruct-GGUF:Q4_K_M", 4.92, 2.1, "Llama-3.2-1B"),
    "llama3.3-70b": Entry("bartowski/Llama-3.3-70B-Instruct-GGUF:Q4_K_M", 42.52, 5.4, "Llama-3.2-1B"),
    "nemotron3-super": Entry("ggml-org/Nemotron-3-Super-120B-GGUF:Q4_K", 69.91, 4.3, "Qwen3-0.6B"),
    "qwen3.5-122b": Entry("unsloth/Qwen3.5-122B-A10B-MTP-GGUF:UD-Q4_K_M", 78.26, 4.1, "Qwen3.5-0.8B", "mtp"),
    "qwen3.8-flash-next": Entry(
        "unsloth/Qwen3.8-Flash-Next-GGUF:UD-Q4_K_XL", 111.33, 3.4, "Qwen3.5-0.8B", "mtp", disk_gigabytes=28.8
    ),
    "minimax-m2.7": Entry("unsloth/MiniMax-M2.7-GGUF:UD-Q4_K_M", 140.0, 4.2, "Qwen3-0.6B"),
    "deepseek-v4-flash": Entry("ggml-org/DeepSeek-V4-Flash-0731-GGUF:MXFP4", 155.0, 1.6, "Qwen3-0.6B", "dspark"),
    "glm5.3-flash": Entry("ggml-org/GLM-5.3-Flash-GGUF:Q4_K", 181.37, 4.0, "Qwen3-0.6B", "mtp"),
    "minimax-m3": Entry("bartowski/MiniMax-M3-GGUF:IQ4_XS", 229.7, 2.3, "Qwen3-0.6B"),  # Unsloth's files lack the indexer.
    "qwen3.5-397b": Entry(
        "unsloth/Qwen3.5-397B-A17B-GGUF:Q4_K_M", 244.0, 5.2, "Qwen3.5-0.8B", "mtp", "unsloth/Qwen3.5-397B-A17B-MTP-GGUF"
    ),
}
"""Q4_K_M also selects a file named UD-Q4_K_M, if a repository has only that."""


def smaller_file_in(repository_id: str) -> str | None:
    """Return the short name of a repository's smaller file, such as qwen3.8-27b:IQ4_XS, if the catalogue has one."""
    entry = entry_in(repository_id)
    names = (f"{name}:{each.smaller_quantisation}" for name, each in CATALOGUE.items() if each is entry)
    return next(names) if entry and entry.smaller_quantisation else None


def entry_in(repository_id: str) -> Entry | None:
    """Return the entry of the model in a repository. Its drafter and its head suit every quantisation."""
    entries = (entry for entry in CATALOGUE.values() if entry.hub_name.lower().startswith(f"{repository_id.lower()}:"))
    return next(entries, None)
