"""Turns the exceptions that a caller's own values cause into UsageErrors, which stay catchable as their original class."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any

from dsd_core.errors import DsdError, ErrorText, UsageError

MAX_DETAIL_CHARACTERS = 200
CHECK_TYPES = "check it against the documented types"


@contextmanager
def as_usage_error(cause: str, remedy: str = CHECK_TYPES) -> Iterator[None]:
    """Raise any exception of the block that is no DsdError as a UsageError. Wrap only code that reads a caller's values."""
    try:
        yield
    except DsdError:
        raise
    except Exception as error:
        raise _converted(error, f"{cause} ({_detail(error)})", remedy) from error


def _is_pydantics(error: Exception) -> bool:
    return hasattr(error, "from_exception_data")


def _detail(error: Any) -> str:
    """Describe an exception on one line. pydantic's own text would quote the input."""
    detail = f"{type(error).__name__}: {error}"
    if _is_pydantics(error) and (faults := error.errors(include_input=False, include_url=False)):
        detail = ": ".join(filter(None, (".".join(map(str, faults[0]["loc"])), faults[0]["msg"])))
    return detail.partition("\n")[0][:MAX_DETAIL_CHARACTERS]


def _converted(original: Any, cause: str, remedy: str) -> UsageError:
    """Return a UsageError that also has the class and the attributes of `original`, unless that class allows no subclass."""
    with suppress(TypeError):
        kind = _usage_error_and(original.__class__)
        if _is_pydantics(original):  # It has no constructor, and keeps its faults outside of Python.
            error = kind.from_exception_data(original.title, [])
            vars(error).update(errors=original.errors, error_count=original.error_count, json=original.json)
        else:
            error = kind.__new__(kind)
            with suppress(TypeError):  # Built-in classes set their attributes there.
                type(original).__init__(error, *original.args)
            vars(error).update({name: value for name, value in vars(original).items() if not hasattr(UsageError, name)})
        error.args = (ErrorText(cause, remedy),)
        assert isinstance(error, UsageError)
        return error
    return UsageError(cause, remedy)


class _Converted(UsageError):
    def __str__(self) -> str:
        return str(UsageError(*self.args))

    def __repr__(self) -> str:
        return f"UsageError({str(self)!r})"

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy, as for another process, is a plain UsageError, since this class has no name to import."""
        return UsageError, (self.cause, self.remedy), {"text": self.text, "token_ids": self.token_ids}


@cache
def _usage_error_and(kind: type[Exception]) -> Any:
    return type("UsageError", (_Converted, kind), {"code": UsageError.code, "__module__": UsageError.__module__})
