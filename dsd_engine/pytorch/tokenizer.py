"""Load the tokenizer of a safetensors model with transformers, from the same place and commit as its weights."""

import re
from typing import TYPE_CHECKING

from dsd_core.errors import ModelNotFound, UnsupportedModel
from dsd_core.system.written_text import SAVE_AS_UTF_8
from dsd_engine.pytorch.import_lock import IMPORT_LOCK
from dsd_engine.pytorch.stored_model import StoredModel
from dsd_engine.weights.hub.checkpoint_files import (
    TEMPLATE_FILES,
    TOKENIZER_CONFIG,
    TOKENIZER_FILES,
    has_optional,
    missing_tokenizer,
)
from dsd_engine.weights.hub.repository import CONFIG, Repository, one_line, read_json
from dsd_engine.weights.sharing.peer_repository import PeerRepository

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

VOCABULARIES = (("tokenizer.json",), ("tokenizer.model",), ("tekken.json",), ("vocab.json", "merges.txt"))
"""The sets of files that hold a whole vocabulary. Without one, transformers builds a tokenizer that drops or splits text."""
_PATH_ARGUMENT = re.compile(r"vocab|merges|init_inputs|(?!special_tokens_map_file$).*_(files?|spm)")
PATH_SETTINGS = {
    TOKENIZER_CONFIG: _PATH_ARGUMENT,
    "special_tokens_map.json": _PATH_ARGUMENT,
    CONFIG: re.compile("configuration_files"),
}
"""The keys in each file whose values transformers may open as paths, anywhere on this machine."""


def load_tokenizer(source: StoredModel) -> "PreTrainedTokenizerBase":
    """Fetch and load the tokenizer alone. Raises ModelNotFound if the model comes without a usable one."""
    repository = source.text_files.tokenizer
    for file in TOKENIZER_FILES:
        if file == TEMPLATE_FILES["tool_use"]:
            has_optional(repository, file)
        else:
            repository.fetch(file)
    if not any(all((repository.directory / file).exists() for file in files) for files in VOCABULARIES):
        raise missing_tokenizer(repository)
    if isinstance(repository, PeerRepository):
        _refuse_paths(repository)
    try:
        with IMPORT_LOCK:
            from transformers import AutoTokenizer

            tokenizer: PreTrainedTokenizerBase = AutoTokenizer.from_pretrained(
                repository.directory,
                local_files_only=True,
                trust_remote_code=False,
                fix_mistral_regex=True,  # affects only tokenizers that transformers knows to have a wrong regex
            )
    except UnicodeDecodeError:
        raise ModelNotFound(f"a file of the tokenizer in {repository} is not UTF-8", SAVE_AS_UTF_8) from None
    except (OSError, ValueError, KeyError, TypeError, ImportError) as error:
        raise ModelNotFound(
            f"{repository} has no usable tokenizer ({one_line(error)})", "choose a model that comes with one"
        ) from error
    if tokenizer.get_vocab().keys() <= {*tokenizer.get_added_vocab(), *tokenizer.all_special_tokens}:
        raise missing_tokenizer(repository)  # The tokenizer's class reads none of the files that are here.
    # transformers keeps a template's BOM, and leaves chat_template.json to the processor.
    templates = source.text_files.templates()
    if isinstance(tokenizer.chat_template, dict):
        tokenizer.chat_template |= templates
    else:
        tokenizer.chat_template = templates.get("default", tokenizer.chat_template)
    # Output is streamed, so spaces must not be removed afterwards. Some configs, such as SmolLM3's, ask for that.
    tokenizer.clean_up_tokenization_spaces = False
    # DSD reports overlong prompts itself, so mark the warning of transformers as already shown.
    tokenizer.deprecation_warnings["sequence-length-is-longer-than-the-specified-maximum"] = True
    return tokenizer


def _refuse_paths(repository: Repository) -> None:
    """Raise UnsupportedModel if a folder's settings could make transformers read files that are not in it."""
    for file, pattern in PATH_SETTINGS.items():
        for key, value in (read_json(repository, file) or {}).items():
            if value and pattern.fullmatch(key):
                cause = f"{file} of {repository} names a file in {key!r:.100}"
                raise UnsupportedModel(cause, "delete that key on the founder's machine", "name your own copy with --model")
