"""Compare tokenizers, whichever backend loaded them."""

import hashlib

from dsd_core.model.interface import Tokenizer


def vocabulary_hash(tokenizer: Tokenizer) -> str:
    """Hex SHA-256 that tokenizers share which number their tokens alike."""
    digest = hashlib.sha256()
    for token, number in sorted(tokenizer.get_vocab().items()):
        digest.update(f"{number} {len(token)} {token}\n".encode("utf-8", "surrogatepass"))
    return digest.hexdigest()
