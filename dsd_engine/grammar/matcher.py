"""Computes the tokens that a grammar allows at any point in a completion's token tree.

The mask depends only on the grammar and the preceding output, so one matcher serves a whole session. It moves between tree
tokens by rolling back and advancing, at a microsecond per step. A stage that takes over a session starts a new matcher.
"""

import sys
from collections.abc import Sequence
from copy import copy

import numpy as np
from llguidance import LLMatcher, LLParserLimits, LLTokenizer

from dsd_core.errors import UsageError
from dsd_core.speculation.drafting.guide import TokenPath
from dsd_core.speculation.sampling.target import NO_HISTORY, Grammar
from dsd_core.speculation.sampling.token_mask import TokenMask
from dsd_core.system.large_stack import on_large_stack
from dsd_engine.grammar.harmless import require_safe_grammar

LIMITS = LLParserLimits(verbose_errors=False, initial_lexer_fuel=200_000, step_lexer_fuel=500_000, max_items_in_row=10_000)
"""The work that llguidance may do for a grammar and for a mask, in its own units. A megabyte of values or of a pattern is
refused within a second. The mask of a string with both a pattern and a length costs more the larger the vocabulary is."""
CHARACTERS_PER_STACK_MIB = 512
"""llguidance compiles by recursion, through each reference to a rule: a chain of 4,000 rules overflows a stack of 8 MiB."""
MAX_STACK_MIB = 255 if sys.platform == "win32" else sys.maxsize
"""Python on Windows refuses a thread with a larger stack."""
LEVELS_PER_STACK_MIB = 256
"""A rule or a bracket within another takes up to 3 KiB of the stack, as measured on x86-64 Linux."""
TOKEN_BYTES = 8


class Matcher:
    """The grammar state of one session. Only one thread may use it at a time."""

    def __init__(self, vocabulary: LLTokenizer, grammar: Grammar) -> None:
        """Compile `grammar`, which takes milliseconds, or a second at worst. Raises UsageError if it cannot be enforced."""
        require_safe_grammar(grammar.text)
        self._ends = frozenset(grammar.end_tokens)
        self._size = vocabulary.vocab_size
        if not (self._ends and max(self._ends) < self._size):
            raise UsageError("the grammar has no valid end token in the vocabulary", "use the model's end tokens")
        self._satisfied = vocabulary.eos_token
        """The token that llguidance allows to signal that the completion may end."""
        self._vocabulary = vocabulary
        stack_bytes = _stack_mib(grammar.text) << 20
        self._matcher = on_large_stack(lambda: LLMatcher(vocabulary, grammar.text, log_level=0, limits=LIMITS), stack_bytes)
        self._path = b""
        """The output tokens that the matcher has consumed, as int64. Bytes are compared faster than arrays."""
        self._at_start = self._matcher
        """A matcher kept in the initial state. llguidance's errors are permanent, so recovery starts from a copy of it."""
        self._raise_on_error()
        self.mask(NO_HISTORY)  # An unsatisfiable grammar fails only when a mask is computed.
        self._at_start = self._matcher.deep_copy()

    def copy(self) -> "Matcher":
        """Return an independent matcher in the initial state, for another session."""
        other = copy(self)
        other._reset()
        return other

    def allows(self, path: TokenPath, token: int) -> bool:
        """Return whether `token` may follow the output tokens `path`, without computing a mask. Raises as `mask` does.

        Where the grammar forces text, any of its tokenizations is allowed, although the mask may have only the usual one.
        """
        if not (0 <= token < self._size and self._go_to(path)):
            return False
        if token in self._ends and self._matcher.is_accepting():
            return True
        if (token == self._satisfied and token not in self._ends) or self._matcher.is_stopped():
            return False
        is_valid = self._matcher.validate_tokens([token]) == 1
        self._raise_on_error()
        return is_valid

    def mask(self, path: TokenPath) -> TokenMask | None:
        """Return the tokens that may follow the output tokens `path` as one bit each, least significant bit first.

        Return None if `path` violates the grammar or has ended the completion, since nothing after it is ever committed. Raises
        UsageError if the grammar exceeds llguidance's limits.
        """
        if not self._go_to(path):
            return None
        mask = bytearray(self._matcher.compute_bitmask())
        self._raise_on_error()
        del mask[-(-self._size // 8) :]
        if mask[self._satisfied // 8] >> self._satisfied % 8 & 1:
            mask[self._satisfied // 8] ^= 1 << self._satisfied % 8
            for token in self._ends:
                mask[token // 8] |= 1 << token % 8
        elif mask == bytes(len(mask)):
            raise UsageError("the schema cannot be written with this model's tokens", "change it")
        return np.frombuffer(mask, np.uint8)

    def valid_length(self, path: TokenPath) -> int:
        """Count the leading tokens of `path` that match the grammar, without computing a mask. Raises as `mask` does."""
        is_valid = self._go_to(path)
        length = len(self._path) // TOKEN_BYTES
        if is_valid or path[length] not in self._ends:
            return length
        ended = self._matcher.deep_copy()
        if not ended.is_accepting():  # A grammar may spell out the end token itself.
            ended.try_consume_tokens([int(path[length])])
        return length + ended.is_accepting()

    def forced(self, path: TokenPath) -> Sequence[int]:
        """Return the fast-forward tokens that the grammar forces after `path`. Raises UsageError as `mask` does."""
        tokens = self._matcher.compute_ff_tokens() if self._go_to(path) else []
        self._raise_on_error()
        return tokens

    def likely(self, path: TokenPath) -> int | None:
        """Return the first token of the text that the grammar forces after `path`, such as a string's opening quote.

        It is only likely, because a longer token could include the string's first characters too. Return None if no text is
        forced or `path` violates the grammar.
        """
        text = self._matcher.compute_ff_bytes() if self._go_to(path) else b""
        self._raise_on_error()
        whole = text.decode(errors="ignore").encode()  # The bytes may end inside a UTF-8 character.
        return next(iter(self._vocabulary.tokenize_bytes(whole)), None) if whole else None

    def _go_to(self, path: TokenPath) -> bool:
        """Roll back and advance the matcher along `path`, and return whether the grammar accepted all of it."""
        wanted = path.tobytes()
        if wanted == self._path:
            return True
        # Paths differ near their ends, and rolling back a little too far is harmless.
        kept, step = min(len(path), len(self._path) // TOKEN_BYTES), 1
        while not wanted.startswith(self._path[: kept * TOKEN_BYTES]):
            kept, step = max(0, kept - step), 2 * step
        if surplus := len(self._path) // TOKEN_BYTES - kept:
            self._matcher.rollback(surplus)
        new = path[kept:].tolist()
        if ends := self._ends.intersection(new):
            del new[min(map(new.index, ends)) :]
        taken = self._matcher.try_consume_tokens(new) if new else 0
        self._path = wanted[: (kept + taken) * TOKEN_BYTES]
        self._raise_on_error()  # Running out of fuel must not pass for an illegal draft, below which any token is allowed.
        return kept + taken == len(path)

    def _raise_on_error(self) -> None:
        if self._matcher.is_error():
            reason = _reason(self._matcher.get_error())
            self._reset()
            raise UsageError(f"the schema cannot be enforced: {reason}", "change it") from UsageError(reason)

    def _reset(self) -> None:
        self._matcher, self._path = self._at_start.deep_copy(), b""


def _stack_mib(text: str) -> int:
    """Return the size of a stack on which a grammar compiles. Raises UsageError if this system has none that large."""
    wanted = 8 + len(text) // CHARACTERS_PER_STACK_MIB
    if wanted <= MAX_STACK_MIB:
        return wanted
    # Each level of nesting needs one of these signs, which JSON may also spell as an escape.
    if sum(map(text.count, (":", "(", "[", "\\u00"))) > LEVELS_PER_STACK_MIB * MAX_STACK_MIB:
        raise UsageError("the schema has too many parts for a machine with Windows", "shorten it")
    return MAX_STACK_MIB


def _reason(error: str) -> str:
    """Reduce an llguidance error to one line without its debugging details."""
    if error.startswith("NoExtension"):
        return "it allows nothing"
    lines = [line.strip() for line in error.splitlines() if line.strip() not in ("", "<non-verbose/>")]
    line = next((line.removeprefix("error: ") for line in lines if line.startswith("error: ")), lines[0] if lines else "")
    return line[:200] or "llguidance does not say why"
