"""Compare the modules, names, members and arguments in a release's source with today's code."""

import ast
import dataclasses
import inspect
from importlib import import_module

from dsd_core.old_names.members import KEYWORDS


def missing_names(source):
    """Yield everything without a leading underscore that `source` defines or exports and today's code lacks.

    `f(x)` is a removed argument, `f(x@1)` one that is no longer at position 1, and `f(+x)` a newly required one.
    """
    for path in sorted(source.glob("dsd_*/**/*.py")):
        name = ".".join(path.relative_to(source).with_suffix("").parts).removesuffix(".__init__")
        if name.startswith("dsd_core.windows."):  # They import only on Windows.
            continue
        try:
            module = import_module(name)
        except ModuleNotFoundError:
            yield name
        else:
            yield from _missing(ast.parse(path.read_text()).body, module, name)


def _missing(statements, owner, prefix):
    fields = {name for base in getattr(owner, "__mro__", ()) for name in inspect.get_annotations(base)}
    for statement in statements:
        for name in _defined(statement):
            if (name.startswith("_") and name != "__init__") or name in fields:
                continue
            if not hasattr(owner, name):
                yield f"{prefix}.{name}"
                continue
            current = getattr(owner, name)
            if isinstance(statement, ast.ClassDef):
                yield from _missing(statement.body, current, f"{prefix}.{name}")
                yield from (f"{prefix}.{name}({each})" for each in _changed_fields(statement, current))
            elif isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef):
                positional = [each.arg for each in (*statement.args.posonlyargs, *statement.args.args)]
                keywords = [each.arg for each in statement.args.kwonlyargs]
                yield from (f"{prefix}.{name}({each})" for each in _changed_arguments(positional, keywords, current))


def _defined(statement):
    if isinstance(statement, ast.ImportFrom):
        return [alias.name for alias in statement.names if alias.asname == alias.name]
    if isinstance(statement, ast.Assign | ast.AnnAssign):
        stored = [node for node in ast.walk(statement) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)]
        in_value = list(ast.walk(statement.value)) if statement.value else []
        names = [node.id for node in stored if node not in in_value]
        return [node.value for node in in_value if isinstance(node, ast.Constant)] if names == ["__all__"] else names
    return [statement.name] if hasattr(statement, "name") else []


def _changed_fields(definition, current):
    """Compare the generated constructor of a named tuple, or of a dataclass without bases."""
    decorators = " ".join(map(ast.unparse, definition.decorator_list))
    annotated = [each for each in definition.body if isinstance(each, ast.AnnAssign)]
    names = [each.target.id for each in annotated if not any(word in ast.unparse(each) for word in ("init=False", "ClassVar"))]
    if hasattr(current, "_fields"):
        yield from _changed_arguments(names, [], current.__new__)
    elif dataclasses.is_dataclass(current) and "dataclass" in decorators and not definition.bases:
        yield from _changed_arguments([] if "kw_only" in decorators else names, names, current.__init__)


def _changed_arguments(positional, keywords, function):
    if not (inspect.isfunction(function) or inspect.ismethod(function)):
        return
    receivers = ("self", "cls", "_cls")
    parameters = {name: each for name, each in inspect.signature(function).parameters.items() if name not in receivers}
    renamed = KEYWORDS.get(f"{function.__module__}:{function.__qualname__}", {})
    positional = [name for name in positional if name not in receivers]
    current_names = {name: renamed.get(name, name) for name in (*positional, *keywords)}
    positions = {name: at for at, (name, each) in enumerate(parameters.items()) if each.kind <= each.POSITIONAL_OR_KEYWORD}
    takes_any = any(each.kind is each.VAR_KEYWORD for each in parameters.values())
    for old, new in current_names.items():
        if old.startswith("_"):  # A private field only takes up a position.
            continue
        if new not in parameters and not takes_any:
            yield old
        elif old in positional and positions.get(new) != positional.index(old):
            yield f"{old}@{positional.index(old)}"
    for name, each in parameters.items():
        is_required = each.default is each.empty and each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
        if is_required and name not in current_names.values():
            yield f"+{name}"
