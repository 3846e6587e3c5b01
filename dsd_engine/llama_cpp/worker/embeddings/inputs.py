"""The worker's tokenization for an embedding or reranking model: texts, within the special tokens that the model expects.

A text that spells a special token stays text.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby

from dsd_core.errors import InvalidWeights
from dsd_engine.llama_cpp.native.library import Library
from dsd_engine.llama_cpp.worker.loaded_vocabulary import LoadedVocabulary
from dsd_engine.weights.gguf.embedding_file import TOKENIZER_JSON
from dsd_engine.weights.gguf.format import Header

RERANK_TEMPLATE = "tokenizer.chat_template.rerank"
"""The prompt of a reranker that is a language model, with {query} and {document} in it."""
Tokens = list[int]


@dataclass(frozen=True, slots=True)
class Template:
    """The tokens around a text, or around a query and a document: `before` query `between` document `after`."""

    before: Tokens
    between: Tokens
    after: Tokens
    second_type: int = 0
    """The token type of the document and of what follows it. BERT tells the two texts apart by it."""
    spaces: tuple[str, str] = ("", "")
    """The text that precedes the query and the document, and merges with their first token."""


@dataclass(frozen=True, slots=True)
class InputBuilder:
    tokenize: Callable[[str], Tokens]
    template: Template

    def build(
        self, texts: Sequence[str], query: str | None, limit: int, max_text_tokens: int | None
    ) -> Iterator[tuple[Tokens, int, int]]:
        """Yield each input's tokens, how many come before its second type, and how many it had before its truncation.

        An input is truncated to `limit` tokens, the longer of query and text first.
        """
        template = self.template
        special = len(template.before) + len(template.between) + len(template.after)
        left = max(0, limit - special)
        asked = [] if query is None else self.tokenize(template.spaces[0] + query)
        for text in texts:
            whole = self.tokenize(template.spaces[1] + text)
            second = whole[:max_text_tokens]
            first = asked[: max(left // 2, left - len(second))]
            beginning = [*template.before, *first, *template.between]
            tokens = [*beginning, *second[: left - len(first)], *template.after]
            yield tokens, len(beginning) if template.second_type else len(tokens), special + len(asked) + len(whole)


def input_builder(library: Library, model: int, header: Header, *, has_pairs: bool) -> InputBuilder:
    """Return the builder for a loaded model. Raises InvalidWeights if its tokenizer is unusable."""
    if isinstance(definition := header.value(TOKENIZER_JSON), str):
        return _of_tokenizer_json(definition, has_pairs=has_pairs)
    if header.value("tokenizer.ggml.model") in ("none", "no_vocab"):
        raise InvalidWeights("the model's file has no tokenizer", "take another file of it")
    vocabulary = LoadedVocabulary(library, library.calls.llama_model_get_vocab(model))
    return _of_vocabulary(vocabulary, header, has_pairs=has_pairs)


def _of_tokenizer_json(definition: str, *, has_pairs: bool) -> InputBuilder:
    from tokenizers import Tokenizer

    try:
        tokenizer = Tokenizer.from_str(definition)
        tokenizer.no_padding()
        tokenizer.no_truncation()
        tokenizer.encode_special_tokens = True
        probe = tokenizer.encode("a", "a" if has_pairs else None)
    except Exception as error:  # The library raises nothing more specific.
        raise InvalidWeights(f"the model's tokenizer.json cannot be read ({str(error)[:100]})", "download it again") from None
    gaps: list[Tokens] = [[]]
    for sequence, run in groupby(zip(probe.sequence_ids, probe.ids, strict=True), key=lambda pair: pair[0]):
        if sequence is None:
            gaps[-1] = [token for _, token in run]
        else:
            gaps.append([])
    template = Template(gaps[0], gaps[1] if has_pairs else [], gaps[-1], max(probe.type_ids, default=0))
    return InputBuilder(lambda text: tokenizer.encode(text, add_special_tokens=False).ids, template)


def _of_vocabulary(vocabulary: LoadedVocabulary, header: Header, *, has_pairs: bool) -> InputBuilder:
    def tokenize(text: str, *, add_special: bool = False, parse_special: bool = False) -> Tokens:
        tokens: Tokens = vocabulary.tokens(text.encode(), add_special, parse_special).tolist()
        return tokens

    prompt = header.value(RERANK_TEMPLATE) if has_pairs else None
    if isinstance(prompt, str) and (parts := re.fullmatch(r"(.*?)( ?)\{query}(.*?)( ?)\{document}(.*)", prompt, re.DOTALL)):
        before, between, after = (tokenize(part, parse_special=True) for part in parts.group(1, 3, 5))
        return InputBuilder(tokenize, Template(before, between, after, spaces=(parts[2], parts[4])))
    bare, whole = tokenize("a"), tokenize("a", add_special=True)
    start = next(at for at in range(len(whole) + 1) if whole[at : at + len(bare)] == bare)
    before, after = whole[:start], whole[start + len(bare) :]
    if not has_pairs:
        return InputBuilder(tokenize, Template(before, [], after))
    kind = header.value("tokenizer.ggml.model")
    is_roberta = kind == "t5" or header.value("tokenizer.ggml.pre") == "roberta-bpe"  # It doubles the separator.
    return InputBuilder(tokenize, Template(before, after * (1 + is_roberta), after, second_type=int(kind == "bert")))
