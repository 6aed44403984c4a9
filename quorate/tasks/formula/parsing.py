"""Parses a formula with formulaic, and expands its operators within limits.

Source: Wilkinson and Rogers, "Symbolic description of factorial models for analysis of variance", Applied Statistics
22(3), 1973.
"""

from __future__ import annotations

import keyword
import re
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Any

from quorate.core import extras
from quorate.core.errors import RecipeError
from quorate.tasks.formula.atoms import AtomReader
from quorate.tasks.formula.terms import Atom, Formula, name_term

MAX_LENGTH = 4000
MAX_TERMS = 200
MAX_ORDER = 3
"""The largest number of atoms in an interaction."""
_PYTHON_SPELLINGS = {"^": "**", "include.lowest": "include_lowest"}
_EXAMPLE = 'formula = "died ~ age + log(creatinine) + arm * sex"; names with spaces go in backticks'

type _Terms = list[frozenset[int]]
"""The numbers of the atoms of each term; the empty set is the intercept."""


@lru_cache(maxsize=64)
def parse_formula(text: str) -> Formula:
    """Return the formula of a text.

    Raises:
        RecipeError: If it is invalid, has anything but the listed functions, or is too large.
    """
    if len(text) > MAX_LENGTH:
        raise RecipeError(f"`formula` has {len(text):,} characters, but at most {MAX_LENGTH:,} are possible", _EXAMPLE)
    extras.require("formulas", "formulaic")
    from formulaic.errors import FormulaicError
    from formulaic.parser import DefaultFormulaParser

    plain, quoted = _replace_quoted_names(text)
    try:
        tree = DefaultFormulaParser(include_intercept=False).get_ast(plain)
        return _Expansion(AtomReader(quoted)).read_formula(text, tree)
    except (FormulaicError, SyntaxError, ValueError, LookupError, RecursionError, MemoryError) as error:
        if isinstance(error, RecipeError):
            raise
        cause = str(error).partition("\n")[0][:150].rstrip(".")
        raise RecipeError(f"`formula` can't be read: {cause}", _EXAMPLE) from error


def _replace_quoted_names(text: str) -> tuple[str, dict[str, str]]:
    """Return the text with identifiers for quoted names and keywords, and `**` for R's `^`, and those names."""
    quoted = dict[str, str]()

    def replace(found: re.Match[str]) -> str:
        if found["name"] or keyword.iskeyword(found[0]):
            identifier = f"_quoted_{len(quoted)}"
            quoted[identifier] = found["name"] or found[0]
            return identifier
        return _PYTHON_SPELLINGS.get(found[0], found[0])

    return re.sub(r"""`(?P<name>[^`]+)`|"[^"]*"|'[^']*'|\^|[\w.]+""", replace, text), quoted


class _Expansion:
    """Expands a syntax tree. formulaic's own expansion would take exponential time for `a * b * c * ...`."""

    def __init__(self, reader: AtomReader) -> None:
        self._reader = reader
        self._atoms = dict[Atom, int]()
        self._references = dict[str, str]()

    def read_formula(self, text: str, tree: Any) -> Formula:
        """Return the formula of a whole tree."""
        if _get_symbol(tree) != "~" or len(tree.args) != 2 or _get_symbol(tree.args[0]):
            raise RecipeError("`formula` needs one outcome, `~`, and the terms", _EXAMPLE)
        outcome, entry, time = self._read_outcome(tree.args[0])
        expanded = sorted(filter(None, self._expand(tree.args[1])), key=len)
        atoms = list(self._atoms)
        terms = [tuple(atoms[number] for number in sorted(each)) for each in expanded]
        offsets = [term for term in terms if any(atom.role == "offset" for atom in term)]
        if any(len(term) > 1 for term in offsets):
            raise RecipeError("`formula` has an offset in an interaction", "add it with +")
        if len(terms) == len(offsets):
            raise RecipeError("`formula` has no predictor", _EXAMPLE)
        categories = {atom.column for atom in atoms if atom.role == "category"}
        for atom in atoms:
            both = categories.intersection(atom.expression.columns)
            if both and atom.role != "category":
                raise RecipeError(f"`formula` has `{min(both)}` with and without C()", "write it in one way")
        estimated = tuple(term for term in terms if term not in offsets)
        _require_margins(estimated)
        references = tuple(self._references.items())
        return Formula(text, outcome, estimated, tuple(term[0] for term in offsets), references, time, entry)

    def _read_outcome(self, token: Any) -> tuple[Atom, str, str]:
        """Return the outcome, and the columns of the entry time and the time if there are some."""
        if token.token.startswith("Surv("):
            entry, time, status = ["", *self._reader.read_survival(token.token)][-3:]
            return self._reader.read_name(status), entry, time
        atom = self._read_atom(token)
        if atom.role != "plain" or atom.spline is not None or len(atom.expression.columns) != 1:
            raise RecipeError("the outcome of `formula` must be a column, or a function of one", "log(cost) ~ age")
        return atom, "", ""

    def _read_atom(self, token: Any) -> Atom:
        if token.kind.value == "name":
            return self._reader.read_name(token.token)
        if token.kind.value != "python":
            raise RecipeError(
                f"`formula` can't have `{token.token[:80]}` as a term", "arithmetic goes in I(), as I(age / 10)"
            )
        atom = self._reader.read_call(token.token)
        if atom.reference is not None and self._references.setdefault(atom.column, atom.reference) != atom.reference:
            raise RecipeError(f"`formula` has two references for `{atom.column}`", "name one")
        return atom

    def _expand(self, node: Any) -> _Terms:
        """Return the terms of a part of the right side."""
        symbol = _get_symbol(node)
        if not symbol:
            if node.token == "1":
                return [frozenset()]
            return [frozenset([self._atoms.setdefault(self._read_atom(node), len(self._atoms))])]
        if symbol == "**":
            return self._raise_to_power(*node.args)
        if symbol not in ("+", "-", "*", ":"):
            hint = "join terms with +, -, *, : and **. Arithmetic goes in I(), and there are no random effects"
            raise RecipeError(f"`formula` can't have the operator `{symbol}` there", hint)
        left = self._expand(node.args[0]) if len(node.args) == 2 else []
        right = self._expand(node.args[-1])
        if symbol == "+":
            return _collect([*left, *right])
        if symbol == "-":
            if frozenset() in right:
                raise RecipeError("`formula` can't remove the intercept", "leave out `- 1` or `0 +`")
            if set(right).isdisjoint(left):
                raise RecipeError(
                    "`formula` subtracts a term that it does not have", "a difference is written I(a - b)"
                )
            return [term for term in left if term not in right]
        crossed = _collect(first | second for first in left for second in right)
        return crossed if symbol == ":" else _collect([*left, *right, *crossed])

    def _raise_to_power(self, base: Any, exponent: Any) -> _Terms:
        terms = found = self._expand(base)
        if len(terms) < 2 or _get_symbol(exponent) or exponent.token not in ("2", "3"):
            hint = "(age + sex + arm)**2 has all pairs, and I(age**2) is a square"
            raise RecipeError("a power in `formula` needs a sum of terms, and the exponent 2 or 3", hint)
        for _ in range(int(exponent.token) - 1):
            found = _collect(first | second for first in found for second in terms)
        return found


def _require_margins(terms: Sequence[tuple[Atom, ...]]) -> None:
    """Refuse an interaction with `cut` or `poly` that lacks its other part, as R would fit another model for it."""
    known = set(map(frozenset, terms))
    for term in terms:
        for atom in term:
            others = tuple(each for each in term if each != atom)
            if others and atom.spline and atom.spline.kind in ("cut", "poly") and frozenset(others) not in known:
                raise RecipeError(
                    f"`formula` has `{name_term(term)}` without `{name_term(others)}`",
                    "add it, or write * in place of :",
                )


def _get_symbol(node: Any) -> str:
    """Return a node's operator; "" for a leaf."""
    return str(node.operator.symbol) if hasattr(node, "operator") else ""


def _collect(terms: Iterable[frozenset[int]]) -> _Terms:
    """Return the distinct terms; raise as soon as there are too many."""
    found = dict[frozenset[int], None]()
    for term in terms:
        found[term] = None
        if len(found) > MAX_TERMS or len(term) > MAX_ORDER:
            raise RecipeError(
                f"`formula` has too many terms: at most {MAX_TERMS} are possible, with {MAX_ORDER} columns in an"
                " interaction",
                "write + in place of some *",
            )
    return list(found)
