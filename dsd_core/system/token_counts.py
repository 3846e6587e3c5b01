"""Parses a count of tokens in any form in which DSD prints one."""

import re
from decimal import Decimal

FACTORS = {"k": 1000, "K": 1024, "m": 1000**2, "M": 1000**2}
"""DSD prints 131,072 tokens as 131k, and a million as 1.0M. As in vLLM and on model cards, 128K is 131,072."""
HOW_TO_WRITE = "write a number of tokens, such as 32768, 32,768 or 32K"
_WHOLE = r"\d{1,18}|[1-9]\d{0,2}(?:,\d{3}){1,5}"
_SCALED = r"(\d{1,9}(?:\.\d{1,3})?) ?([kKmM])"


def parse_tokens(text: str) -> int | None:
    """Return the tokens in a text such as "65536", "65,536", "64K" or "131k", or None if it is no count."""
    text = text.strip()
    if re.fullmatch(_WHOLE, text):
        return int(text.replace(",", ""))
    found = re.fullmatch(_SCALED, text)
    return int(Decimal(found[1]) * FACTORS[found[2]]) if found else None
