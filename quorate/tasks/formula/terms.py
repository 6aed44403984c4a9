"""A parsed formula as plain data."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

import torch
from torch import Tensor

_LARGEST = 1e30

FUNCTIONS: dict[str, Callable[..., Tensor]] = {
    "log": torch.log,
    "log2": torch.log2,
    "log10": torch.log10,
    "log1p": torch.log1p,
    "sqrt": torch.sqrt,
    "exp": torch.exp,
    "abs": torch.abs,
}
COMPARISONS: dict[str, Callable[..., Tensor]] = {
    "Lt": torch.lt,
    "LtE": torch.le,
    "Gt": torch.gt,
    "GtE": torch.ge,
    "Eq": torch.eq,
    "NotEq": torch.ne,
}
ARITHMETIC: dict[str, Callable[..., Tensor]] = {
    "Add": torch.add,
    "Sub": torch.sub,
    "Mult": torch.mul,
    "Div": torch.div,
    "Pow": torch.pow,
    "USub": torch.neg,
}


@dataclass(frozen=True)
class Expression:
    """A column, a constant, or an operation on other expressions.

    Args:
        operation: "column", "constant", or a key of `FUNCTIONS`, `COMPARISONS` or `ARITHMETIC`.
    """

    operation: str
    operands: tuple[Expression, ...] = ()
    column: str = ""
    constant: float = 0.0

    @property
    def columns(self) -> list[str]:
        """The columns that the expression reads."""
        if self.column:
            return [self.column]
        return list(dict.fromkeys(name for each in self.operands for name in each.columns))

    @property
    def number(self) -> float | None:
        """The value, if the expression is a constant with or without a sign."""
        if self.operation == "USub" and self.operands[0].operation == "constant":
            return -self.operands[0].constant
        return self.constant if self.operation == "constant" else None

    def split_constant(self) -> tuple[Expression, float | None]:
        """Return the other operand and the constant of an operation with a constant; otherwise itself and None."""
        if len(self.operands) == 2:
            for variable, constant in (self.operands, self.operands[::-1]):
                if constant.number is not None:
                    return variable, constant.number
        return self, None

    def list_parts(self) -> Iterator[Expression]:
        """Yield the expression and all of its parts."""
        yield self
        for operand in self.operands:
            yield from operand.list_parts()

    def compute(self, columns: Mapping[str, Tensor]) -> Tensor:
        """Return the float64 values (n,); they are not finite where an operand is missing or out of range."""
        if self.column:
            return columns[self.column]
        if not self.operands:
            return torch.tensor([self.constant], dtype=torch.float64)
        operands = [each.compute(columns) for each in self.operands]
        if self.operation in COMPARISONS:
            left, right = operands
            return COMPARISONS[self.operation](left, right).double() + 0 * (left + right)
        return (FUNCTIONS | ARITHMETIC)[self.operation](*operands)


@dataclass(frozen=True)
class Spline:
    """A piecewise polynomial with several columns.

    Args:
        kind: The function in the formula.
        knots: The ascending knots, with the bounds of `bs` and the outer breaks of `cut`; none for `poly`. Each
            interval of `cut` includes its upper end, but not its lower one.
        intervals: The names of the intervals of `cut`. The first is the reference, and has no column.
    """

    kind: Literal["bs", "rcs", "poly", "cut"]
    knots: tuple[float, ...]
    degree: int = 3
    intervals: tuple[str, ...] = field(default=(), compare=False, repr=False)

    @property
    def is_cut(self) -> bool:
        """Whether the columns are indicators of intervals."""
        return self.kind == "cut"

    @property
    def width(self) -> int:
        """The number of columns."""
        if self.kind == "poly":
            return self.degree
        if self.kind == "rcs":
            return len(self.knots) - 1
        return len(self.knots) - 2 + self.degree


@dataclass(frozen=True)
class Atom:
    """An operand of a formula's operators, such as `age`, `log(dose)` or `C(stage)`.

    Args:
        label: Its name in results.
        reference: The category that `C()` names as the reference.
    """

    label: str = field(compare=False)
    expression: Expression
    role: Literal["plain", "category", "offset"] = "plain"
    reference: str | None = field(default=None, compare=False)
    spline: Spline | None = None

    @property
    def column(self) -> str:
        """The column, if the atom is nothing else; otherwise ""."""
        return self.expression.column if self.spline is None else ""

    def find_undefined(self, columns: Mapping[str, Tensor]) -> Tensor:
        """Return a mask (n,) of the rows that have all of the atom's columns, but no value of it."""
        is_present = torch.stack([columns[name] for name in self.expression.columns]).isfinite().all(dim=0)
        values = self.expression.compute(columns)
        is_defined = values.abs() < _LARGEST
        if self.spline is not None and self.spline.is_cut:
            is_defined &= (values > self.spline.knots[0]) & (values <= self.spline.knots[-1])
        return is_present & ~is_defined


@dataclass(frozen=True)
class Formula:
    """A model with an intercept.

    Args:
        outcome: The left side, which reads one column.
        terms: The atoms of each term; main effects come first.
        references: The columns and reference categories that `C()` names.
        time: The time of `Surv()`.
        entry: The entry time of `Surv()`.
    """

    text: str
    outcome: Atom
    terms: tuple[tuple[Atom, ...], ...]
    offsets: tuple[Atom, ...] = ()
    references: tuple[tuple[str, str], ...] = ()
    time: str = ""
    entry: str = ""

    @property
    def atoms(self) -> list[Atom]:
        """The distinct atoms of the right side."""
        return list(dict.fromkeys(atom for term in (*self.terms, self.offsets) for atom in term))

    @property
    def columns(self) -> list[str]:
        """The columns of the right side."""
        return list(dict.fromkeys(name for atom in self.atoms for name in atom.expression.columns))


def name_term(term: tuple[Atom, ...]) -> str:
    """Return a term's name, such as `arm:sex`."""
    return ":".join(atom.label for atom in term)


def is_plain(term: tuple[Atom, ...]) -> bool:
    """Return whether a term is one unchanged column."""
    return len(term) == 1 and bool(term[0].column)


def split_product(term: Sequence[Atom]) -> list[Atom]:
    """Return the factors of a term, which are the same for `a:b` and `I(a * b)`."""
    factors = []
    for atom in term:
        operands = atom.expression.operands
        if atom.spline is None and atom.expression.operation == "Mult" and all(each.columns for each in operands):
            factors += split_product([Atom(atom.label, each) for each in operands])
        else:
            factors.append(atom)
    return factors


def step_down(value: float) -> float:
    """Return the t for which x > t means x >= value. It is no subnormal number, which a processor may take for 0."""
    return math.nextafter(value, -math.inf) if value else -sys.float_info.min
