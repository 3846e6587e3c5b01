"""Small vocabularies of both kinds, and random texts in them."""

from dsd_core.speculation.drafting.translation.translator import Translator
from dsd_core.speculation.drafting.translation.vocabulary import BYTE_OF, ByteVocabulary

NAME_OF = {byte: character for character, byte in BYTE_OF.items()}
PARTS = ["a", "b", " ", "\n", ".", "é", "中", "文", "🙂", "\0"]


def byte_level(*words):
    """All bytes, and then the words, which are text or bytes."""
    texts = [bytes([byte]) for byte in range(256)] + [word.encode() if isinstance(word, str) else word for word in words]
    return {"".join(map(NAME_OF.get, text)): token for token, text in enumerate(dict.fromkeys(texts))}


def sentencepiece(*words):
    names = ["<unk>", *(f"<0x{byte:02X}>" for byte in range(256)), *(word.replace(" ", "▁") for word in (*words, " "))]
    return {name: token for token, name in enumerate(dict.fromkeys(names))}


def translator(draft, target):
    return Translator(ByteVocabulary.of(draft), ByteVocabulary.of(target))


def random_vocabulary(random):
    """Return one of either kind. A byte-level token may begin and end within a character."""
    words = ["".join(random.choices(PARTS, k=random.randint(1, 3))) for _ in range(60)]
    if random.random() < 0.5:
        return sentencepiece(*words)
    return byte_level(*words, *(word.encode()[1:3] or b"a" for word in words))
