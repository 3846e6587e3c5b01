"""Strings that a call format writes without JSON's quotes and escapes, up to a closing tag."""


from dsd_core.errors import UsageError
from dsd_engine.grammar.cases import Case
from dsd_engine.grammar.strings import without_early_end


def text_before(case: Case, end: str, *, is_token: bool) -> str:
    """Return the terminal of a case's strings where `end` follows, or "" for any string.

    Raises UsageError if an enum value contains `end`.
    """
    choices = case.choices_of("string")
    if any(f"{choice}{end}".index(end) < len(choice) for choice in choices):
        raise UsageError("an enum value in the schema contains a closing tag of this model's tool call format", "change it")
    guards = [] if choices or is_token else [without_early_end(part, end) for part in case.parts]
    return " & ".join(filter(None, [case.text, *guards]))
