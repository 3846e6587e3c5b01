"""Join codes: 21 typeable characters from which a private swarm's secret is derived.

A code is 20 random characters of Crockford's Base32 (100 bits) and a check character, such as 7K2M9-QX4TB-W8HDR-3NF6ZF. It
holds no address: mDNS or the user supplies one.
"""

import re
import secrets
import unicodedata
from collections.abc import Iterable
from dataclasses import dataclass, field

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from dsd_core.errors import UsageError
from dsd_core.system.pasted_text import without_invisible

ALPHABET = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"
RANDOM_CHARACTERS = 20
CHARACTERS = RANDOM_CHARACTERS + 1

_SECRET_BYTES = 32
"""Bytes of the derived secret. A change would put the same code into another swarm."""
_LOOK_ALIKES = str.maketrans("OILU", "011V")
_SEPARATORS = re.compile(r"[\s\-_.\u2010-\u2015\u2212\"'`\u2018-\u201d<>()]+")
"""Dashes, and what people, mail clients and chat programs put in their place or around a code."""
_FIELD_POLYNOMIAL = 0b100101
"""x^5 + x^2 + 1, which is primitive: the powers of x in GF(32) repeat only after 31 steps."""
_GROUPS = re.compile(r"(?=.*[0-9].*[0-9]|[^a-z]*$)\w{5}-\w{5}-[\w-]*|[^-]{4,6}(-[^-]{4,6}){2}-[^-]{5,7}")
"""The groups of a code that is cut short (with digits or in capitals, unlike linux-tower-2), or has a stray character."""
_DOMAIN = re.compile(r"\.[a-z]+\.?$")
"""The end of a domain name. A dot alone may be a typo in a code."""
_MAX_SLIPS = 3
"""The characters that a mistyped code may lack. With more, it could be a computer's name, which has up to 15 on Windows."""


@dataclass(frozen=True, slots=True)
class JoinCode:
    """A valid join code. It is a secret, so only `encode` reveals it, and no error quotes it."""

    _characters: str = field(repr=False)

    @classmethod
    def generate(cls) -> "JoinCode":
        """Return a new random code, of a swarm without a founder."""
        return cls.from_digest(secrets.token_bytes(RANDOM_CHARACTERS))

    @classmethod
    def from_digest(cls, digest: bytes) -> "JoinCode":
        """Return the code that takes five bits from each of the first 20 bytes of `digest`."""
        body = "".join(ALPHABET[byte % len(ALPHABET)] for byte in digest[:RANDOM_CHARACTERS])
        return cls(body + check_character(body))

    @classmethod
    def parse(cls, text: str) -> "JoinCode":
        """Parse a code, forgiving case, separators and look-alike characters. Raises UsageError if it is mistyped."""
        characters = _normalise(text)
        if len(characters) != CHARACTERS:
            raise UsageError(
                f"a join code has {CHARACTERS} letters and digits, not {len(characters)}",
                "type it again, or write HOST:PORT if this is a host name",
            )
        if not _is_valid(characters):
            raise UsageError("the join code is mistyped", "compare it with the one that the other machine shows")
        return cls(characters)

    @staticmethod
    def looks_like_one(text: str) -> bool:
        """Return whether `text` is meant as CODE or CODE@HOST, even if it is mistyped.

        In doubt the answer is yes: a code that is taken for a host name would be sent to a DNS server and quoted in errors.
        """
        text = without_invisible(text).strip()
        if "@" in text or _is_valid(_normalise(text.partition(":")[0])):
            return True
        characters = _normalise(text)
        if characters.startswith("DSD") and abs(len(characters) - CHARACTERS) > _MAX_SLIPS:
            return False  # It is a join token, or a part of one.
        if re.search(r":[0-9]+$|:.*:", text):
            return False  # It has a port, or is an IPv6 address.
        if _is_made_of_words(text):
            return False
        return bool(_GROUPS.fullmatch(text)) or (len(characters) >= CHARACTERS - _MAX_SLIPS and not _DOMAIN.search(text))

    def encode(self) -> str:
        """Return the code in four groups, for the user to read."""
        characters = self._characters
        return "-".join((characters[:5], characters[5:10], characters[10:15], characters[15:]))

    @property
    def secret(self) -> bytes:
        """The secret of the code's swarm, by HKDF-SHA256 (RFC 5869). 100 random bits need no key stretching."""
        kdf = HKDF(SHA256(), _SECRET_BYTES, salt=None, info=b"dsd-join-code-v1")
        return kdf.derive(self._characters[:RANDOM_CHARACTERS].encode())


def check_character(body: Iterable[str]) -> str:
    """Return the sum of the characters' values in GF(32), each multiplied by another power of x.

    The weights are distinct and not zero, so any one wrong character, and any two swapped ones, fail the check.
    """
    total = 0
    for character in body:
        total = (total ^ ALPHABET.index(character)) << 1
        if total >= len(ALPHABET):
            total ^= _FIELD_POLYNOMIAL
    return ALPHABET[total]


def _is_made_of_words(text: str) -> bool:
    """Return whether the parts of a name, such as Qwen3-30B-A3B-Instruct-2507, are too uneven for a code with a slip."""
    lengths = [len(part) for part in text.split("-")]
    return sum(length not in (5, 6) for length in lengths) >= 3 and max(lengths) - min(lengths) >= 3


def _normalise(text: str) -> str:
    return _SEPARATORS.sub("", unicodedata.normalize("NFKC", without_invisible(text))).upper().translate(_LOOK_ALIKES)


def _is_valid(characters: str) -> bool:
    is_well_formed = len(characters) == CHARACTERS and set(characters) <= set(ALPHABET)
    return is_well_formed and check_character(characters[:-1]) == characters[-1]
