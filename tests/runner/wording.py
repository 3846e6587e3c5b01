"""Tells whether an edit of a Python file has changed only its comments and docstrings, which no long test depends on."""

import ast


def is_only_reworded(before: str, after: str) -> bool:
    try:
        return _code_of(before) == _code_of(after)
    except SyntaxError:
        return False


def _code_of(source: str) -> str:
    module = ast.parse(source)
    for node in ast.walk(module):
        if isinstance(getattr(node, "body", None), list) and not _may_show_its_docstring(node):
            node.body = [statement for statement in node.body if not _is_docstring(statement)]
    return ast.dump(module)


def _may_show_its_docstring(node: ast.AST) -> bool:
    """Return whether it may be a command or a route, as after `@cli.command()`. Their docstrings are their help."""
    is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    return is_function and any(isinstance(decorator, ast.Call) for decorator in node.decorator_list)


def _is_docstring(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.Expr) and isinstance(getattr(statement.value, "value", None), str)
