"""Python functions as tools. The signature becomes the schema of the arguments, and the docstring the description."""

import inspect
from collections.abc import Callable
from functools import partial, wraps
from typing import Any

from pydantic import PydanticUndefinedAnnotation, PydanticUserError, TypeAdapter, ValidationError

from dsd_core.errors import UsageError
from dsd_core.system.caller_errors import as_usage_error

NAMED = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)


class PythonTool:
    """A callable whose parameters all have names, and types that pydantic knows. Those that a `partial` binds are hidden."""

    def __init__(self, function: Callable[..., Any]) -> None:
        """Raises UsageError if the function cannot be described to a model."""
        self.name = tool_name(function)
        self._function = function
        innermost = _layers(function)[-1]
        if inspect.isclass(innermost) or inspect.isbuiltin(innermost) or not self.name.isidentifier():
            raise UsageError(f"a tool is of type {type(function).__name__}", "pass a function defined with def, or a dict")
        with as_usage_error(f"the signature of the tool {self.name} cannot be read", "pass a function defined with def"):
            parameters = _open_parameters(function)
        if any(parameter.kind not in NAMED for parameter in parameters):
            raise UsageError(f"the tool {self.name} has a parameter that cannot be passed by its name", "give each a name")

        @wraps(innermost)
        def collect(**arguments: Any) -> dict[str, Any]:
            return arguments

        # pydantic would evaluate the other annotations too, whose types may be imported only for type checkers.
        collect.__annotations__ = {each.name: each.annotation for each in parameters if each.annotation is not each.empty}
        vars(collect).update(__signature__=inspect.Signature(parameters))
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
        described = {"name": self.name, "description": _description(function), "parameters": schema}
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


def tool_name(function: Callable[..., Any]) -> str:
    """Return the name of the outermost layer that has one, or else that of a callable object's class."""
    layers = _layers(function)
    names = (layer.__name__ for layer in layers if hasattr(layer, "__name__"))
    return str(next(names, type(layers[-1]).__name__))


def _description(function: Callable[..., Any]) -> str | None:
    """Return the docstring of the outermost layer, skipping the one that a `partial` and its wrappers have from its class."""
    return next((inspect.getdoc(layer) for layer in _layers(function) if layer.__doc__ != partial.__doc__), None)


def _layers(function: Any) -> list[Any]:
    """Return a callable, and what each `partial` or decorator within it wraps."""
    inner = function.func if isinstance(function, partial) else getattr(function, "__wrapped__", None)
    return [function] if inner is None else [function, *_layers(inner)]


def _open_parameters(function: Callable[..., Any]) -> list[inspect.Parameter]:
    """Return the parameters that no `partial` has bound. A bound value may be a secret, or no choice of the model's."""
    partials = [layer for layer in _layers(function) if isinstance(layer, partial)]
    bound = {name for layer in partials for name in layer.keywords}
    if partials:  # `update_wrapper` on a partial makes `signature` overlook its arguments.
        function = partial(partials[0].func, *partials[0].args, **partials[0].keywords)
    return [parameter for parameter in inspect.signature(function).parameters.values() if parameter.name not in bound]
