"""Computes the tokens that a grammar allows at any point in a completion's token tree.

The mask depends only on the grammar and the preceding output, so one matcher serves a whole session. It moves between tree
tokens by rolling back and advancing, at a microsecond per step. A stage that takes over a session starts a new matcher.
Paths that are `History` objects share their beginning, so a move costs the same however long the completion is.
Only a move back across a text token that a caller's grammar names by id replays the path, at about 2 microseconds a token.
"""

import sys
from collections.abc import Sequence
from copy import copy

import numpy as np
from llguidance import LLMatcher, LLParserLimits, LLTokenizer

from dsd_core.errors import UsageError
from dsd_core.speculation.sampling.history import History, HistoryLike
from dsd_core.speculation.sampling.target import Grammar
from dsd_core.speculation.sampling.token_mask import TokenMask
from dsd_core.system.large_stack import on_large_stack
from dsd_engine.grammar.harmless import require_safe_grammar
from dsd_engine.grammar.token_ids import singly_named_tokens

LIMITS = LLParserLimits(verbose_errors=False, initial_lexer_fuel=200_000, step_lexer_fuel=500_000, max_items_in_row=10_000)
"""The work that llguidance may do for a grammar and for a mask, in its own units. A megabyte of values or of a pattern is
refused within a second. The mask of a string with both a pattern and a length costs more the larger the vocabulary is."""
CHARACTERS_PER_STACK_MIB = 512
"""llguidance compiles by recursion, through each reference to a rule: a chain of 4,000 rules overflows a stack of 8 MiB."""
MAX_STACK_MIB = 255 if sys.platform == "win32" else sys.maxsize
"""Python on Windows refuses a thread with a larger stack."""
LEVELS_PER_STACK_MIB = 256
"""A rule or a bracket within another takes up to 3 KiB of the stack, as measured on x86-64 Linux."""
NO_EXTENSION = "NoExtension"
"""The start of llguidance's error for a mask without any token."""


class DeadEnd(UsageError):
    """A grammar allows an output, but neither its end nor any token after it."""

    code = UsageError.code


class Matcher:
    """The grammar state of one session. Only one thread may use it at a time."""

    def __init__(self, vocabulary: LLTokenizer, grammar: Grammar) -> None:
        """Compile `grammar`, which takes milliseconds, or two seconds at worst. Raises UsageError if it cannot be enforced."""
        require_safe_grammar(grammar.text)
        self._ends = frozenset(grammar.end_tokens)
        self._size = vocabulary.vocab_size
        if not (self._ends and max(self._ends) < self._size):
            raise UsageError("the grammar has no valid end token in the vocabulary", "use the model's end tokens")
        self._satisfied = vocabulary.eos_token
        """The token that llguidance allows to signal that the completion may end."""
        self._vocabulary = vocabulary
        named = singly_named_tokens(grammar.text, self._size)
        self._irreversible = frozenset(token for token in named if not vocabulary.is_special_token(token))
        """The text tokens that the grammar may force by id. llguidance 1.11 rolls them back wrongly (its pull request 364)."""
        stack_bytes = _stack_mib(grammar.text) << 20
        self._matcher = on_large_stack(lambda: LLMatcher(vocabulary, grammar.text, log_level=0, limits=LIMITS), stack_bytes)
        self._path = History()
        """The latest path that was asked about."""
        self._consumed = 0
        """The leading tokens of that path that the grammar has accepted."""
        self._at_start = self._matcher
        """A matcher kept in the initial state. llguidance's errors are permanent, so recovery starts from a copy of it."""
        self._raise_on_error()
        self.require_continuation(self._path)
        self._at_start = self._matcher.deep_copy()

    def copy(self) -> "Matcher":
        """Return an independent matcher in the initial state, for another session."""
        other = copy(self)
        other._reset()
        return other

    def allows(self, path: HistoryLike, token: int) -> bool:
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

    def mask(self, path: HistoryLike) -> TokenMask | None:
        """Return the tokens that may follow the output tokens `path` as one bit each, least significant bit first.

        Return None if `path` violates the grammar, has ended the completion or is a dead end, since nothing after it is ever
        committed. Raises UsageError if the grammar exceeds llguidance's limits.
        """
        try:
            return self._compute_mask() if self._go_to(path) else None
        except DeadEnd:  # It may be a draft's, which must not fail the request.
            return None

    def require_continuation(self, path: HistoryLike) -> None:
        """Raise UsageError if `path` is a dead end, which only its mask shows, or if that exceeds llguidance's limits."""
        if self._go_to(path):
            self._compute_mask()

    def valid_length(self, path: HistoryLike) -> int:
        """Count the leading tokens of `path` that match the grammar, without computing a mask. Raises as `mask` does."""
        if self._go_to(path):
            return self._consumed
        refused = self._path[self._consumed : self._consumed + 1].item()
        if refused not in self._ends:
            return self._consumed
        ended = self._matcher.deep_copy()
        if not ended.is_accepting():  # A grammar may spell out the end token itself.
            ended.try_consume_tokens([refused])
        return self._consumed + ended.is_accepting()

    def forced(self, path: HistoryLike) -> Sequence[int]:
        """Return the fast-forward tokens that the grammar forces after `path`. Raises UsageError as `mask` does."""
        tokens = self._matcher.compute_ff_tokens() if self._go_to(path) else []
        self._raise_on_error()
        return tokens

    def likely(self, path: HistoryLike) -> int | None:
        """Return the first token of the text that the grammar forces after `path`, such as a string's opening quote.

        It is only likely, because a longer token could include the string's first characters too. Return None if no text is
        forced or `path` violates the grammar.
        """
        text = self._matcher.compute_ff_bytes() if self._go_to(path) else b""
        self._raise_on_error()
        whole = text.decode(errors="ignore").encode()  # The bytes may end inside a UTF-8 character.
        return next(iter(self._vocabulary.tokenize_bytes(whole)), None) if whole else None

    def _compute_mask(self) -> TokenMask:
        """Return the mask after the consumed tokens. Raises DeadEnd if it is empty."""
        mask = bytearray(self._matcher.compute_bitmask())
        self._raise_on_error()
        del mask[-(-self._size // 8) :]
        if mask[self._satisfied // 8] >> self._satisfied % 8 & 1:
            mask[self._satisfied // 8] ^= 1 << self._satisfied % 8
            for token in self._ends:
                mask[token // 8] |= 1 << token % 8
        elif mask == bytes(len(mask)):
            raise DeadEnd("the schema cannot be written with this model's tokens", "change it")
        return np.frombuffer(mask, np.uint8)

    def _go_to(self, path: HistoryLike) -> bool:
        """Roll back and advance the matcher along `path`, and return whether the grammar accepted all of it."""
        if path is self._path:
            return self._consumed == len(path)
        wanted = History.of(path)
        kept = min(self._consumed, wanted.common_prefix(self._path))
        if kept < self._consumed:
            self._roll_back(kept)
        new = wanted[self._consumed :].tolist()
        if ends := self._ends.intersection(new):
            del new[min(map(new.index, ends)) :]
        taken = self._matcher.try_consume_tokens(new) if new else 0
        self._path = wanted
        self._consumed += taken
        self._raise_on_error()  # Running out of fuel must not pass for an illegal draft, below which any token is allowed.
        return self._consumed == len(wanted)

    def _roll_back(self, kept: int) -> None:
        """Return to the first `kept` consumed tokens, or to the start if one of the others cannot be rolled back."""
        if self._irreversible.isdisjoint(self._path[kept : self._consumed].tolist()):
            self._matcher.rollback(self._consumed - kept)
            self._consumed = kept
        else:
            self._reset()

    def _raise_on_error(self) -> None:
        if self._matcher.is_error():
            error = self._matcher.get_error()
            reason = _reason(error)
            kind = DeadEnd if error.startswith(NO_EXTENSION) else UsageError
            self._reset()
            raise kind(f"the schema or grammar cannot be enforced: {reason}", "change it") from UsageError(reason)

    def _reset(self) -> None:
        self._matcher, self._path, self._consumed = self._at_start.deep_copy(), History(), 0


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
    if error.startswith(NO_EXTENSION):
        return "it allows nothing"
    lines = [line.strip() for line in error.splitlines() if line.strip() not in ("", "<non-verbose/>")]
    line = next((line.removeprefix("error: ") for line in lines if line.startswith("error: ")), lines[0] if lines else "")
    return line[:200] or "llguidance does not say why"
