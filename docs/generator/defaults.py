"""The defaults of Python signatures, as a caller would write them."""

from __future__ import annotations

import ast

from sources import find, statements

_SHOWN_AS = {"dict()": "{}", "list()": "[]", "MappingProxyType({})": "{}", "_UNSET": "..."}


def is_argument(value: ast.expr | None) -> bool:
    """Return whether a dataclass's constructor takes the field to which `value` is assigned."""
    options = _field_options(value) or {}
    return "init" not in options or ast.literal_eval(options["init"])


def unwrap_field(value: ast.expr | None) -> ast.expr | None:
    """Return the default of the dataclass field to which `value` is assigned; None if it has none."""
    options = _field_options(value)
    if options is None:
        return value
    if "default_factory" in options:
        return ast.Call(options["default_factory"], [], [])
    return options.get("default")


def format_default(value: ast.expr, module: str) -> str:
    """Return a default as source code, with the values of the module's constants in place of their names."""
    text = ast.unparse(_resolve_constants(value, module)).replace("'", '"')
    return _SHOWN_AS.get(text, text)


def _field_options(value: ast.expr | None) -> dict[str | None, ast.expr] | None:
    if isinstance(value, ast.Call) and ast.unparse(value.func) in ("field", "Field"):
        return {each.arg: each.value for each in value.keywords}
    return None


def _resolve_constants(value: ast.expr, module: str) -> ast.expr:
    if isinstance(value, ast.Tuple):
        return ast.Tuple([_resolve_constants(each, module) for each in value.elts])
    if isinstance(value, ast.Name) and value.id.isupper():
        found = find(module, value.id)
        if isinstance(found, ast.expr):
            return _resolve_constants(found, _find_origin(module, value.id))
    return value


def _find_origin(module: str, name: str) -> str:
    """Return the module from which `module` imports a name, or else `module` itself."""
    for each in statements(module):
        if isinstance(each, ast.ImportFrom) and name in [one.name for one in each.names]:
            return _find_origin(str(each.module), name)
    return module
