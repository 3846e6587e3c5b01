"""Compare tokenizers, whichever backend loaded them."""

import hashlib

from dsd_engine.model.interface import Tokenizer


def vocabulary_hash(tokenizer: Tokenizer) -> str:
    """Return a hex SHA-256 of the vocabulary, equal for tokenizers that assign the same ids to the same tokens."""
    digest = hashlib.sha256()
    for token, number in sorted(tokenizer.get_vocab().items()):
        digest.update(f"{number} {len(token)} {token}\n".encode("utf-8", "surrogatepass"))
    return digest.hexdigest()
