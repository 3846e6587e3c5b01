"""Compare the modules, names, members and arguments in a release's source with today's code."""

import ast
import inspect
from importlib import import_module

from dsd_core.old_names.tables import KEYWORDS


def missing_names(source):
    """Yield the dotted name of everything without a leading underscore that `source` defines and today's code lacks."""
    for path in sorted(source.glob("dsd_*/**/*.py")):
        name = ".".join(path.relative_to(source).with_suffix("").parts).removesuffix(".__init__")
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
            elif isinstance(statement, ast.ClassDef):
                yield from _missing(statement.body, getattr(owner, name), f"{prefix}.{name}")
            elif isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef):
                yield from (f"{prefix}.{name}({each})" for each in _missing_arguments(statement.args, getattr(owner, name)))


def _defined(statement):
    if isinstance(statement, ast.Assign | ast.AnnAssign):
        stored = [node for node in ast.walk(statement) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)]
        in_value = set(ast.walk(statement.value)) if statement.value else set()
        return [node.id for node in stored if node not in in_value]
    return [statement.name] if hasattr(statement, "name") else []


def _missing_arguments(arguments, function):
    if not (inspect.isfunction(function) or inspect.ismethod(function)):
        return []
    parameters = inspect.signature(function).parameters
    if any(each.kind is each.VAR_KEYWORD for each in parameters.values()):
        return []
    known = {"self", "cls", *parameters, *KEYWORDS.get(f"{function.__module__}:{function.__qualname__}", ())}
    return [each.arg for each in (*arguments.args, *arguments.kwonlyargs) if each.arg not in known]
