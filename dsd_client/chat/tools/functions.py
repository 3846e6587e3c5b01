"""Python functions as tools. The signature becomes the schema of the arguments, and the docstring the description."""

import inspect
from collections.abc import Callable
from functools import wraps
from typing import Any

from pydantic import PydanticUndefinedAnnotation, PydanticUserError, TypeAdapter, ValidationError

from dsd_core.errors import UsageError

NAMED = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)


class PythonTool:
    """A function or bound method whose parameters all have names, and types that pydantic knows."""

    def __init__(self, function: Callable[..., Any]) -> None:
        """Raises UsageError if the function cannot be described to a model."""
        if not (inspect.isfunction(function) or inspect.ismethod(function)) or not function.__name__.isidentifier():
            raise UsageError(f"a tool is of type {type(function).__name__}", "pass a function defined with def, or a dict")
        self.name = function.__name__
        self._function = function
        if any(parameter.kind not in NAMED for parameter in inspect.signature(function).parameters.values()):
            raise UsageError(f"the tool {self.name} has a parameter that cannot be passed by its name", "give each a name")

        @wraps(function)
        def collect(**arguments: Any) -> dict[str, Any]:
            return arguments

        try:
            self._arguments: TypeAdapter[dict[str, Any]] = TypeAdapter(collect)  # type: ignore[arg-type]
            schema = self._arguments.json_schema()
        except (PydanticUserError, PydanticUndefinedAnnotation, NameError) as error:
            cause = str(error).partition("\n")[0].partition(". ")[0]
            raise UsageError(
                f"the tool {self.name} has no JSON Schema ({cause})", "use plain types or pydantic models"
            ) from None
        for parameter in schema["properties"].values():
            parameter.pop("title", None)  # It only repeats the name, in every prompt.
        described = {"name": self.name, "description": inspect.getdoc(function), "parameters": schema}
        self.definition = {"type": "function", "function": described}

    def run(self, arguments: str) -> Any:
        """Call the function with JSON arguments, converted to its types. Raises UsageError if they do not fit."""
        try:
            values = self._arguments.validate_json(arguments)
        except ValidationError as error:
            first = error.errors(include_input=False, include_url=False)[0]
            cause = f"{'.'.join(map(str, first['loc'])) or 'the arguments'}: {first['msg']}"
            raise UsageError(f"the call of {self.name} does not fit the function ({cause})", "ask the model again") from None
        return self._function(**values)
