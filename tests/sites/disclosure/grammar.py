"""Draws formulas from the parser's own tables, with constants that aim at the marked person."""

import ast

from quorate.tasks.formula import atoms, terms
from tests.sites.disclosure.population import CATEGORIES, MARKS, SCALES

_OF_CATEGORIES = ("C", "factor")


class Grammar:
    """Draws the parts of a formula.

    Args:
        columns: The columns that terms may read.
        is_modest: Whether to prefer short terms of one column, which a site is likely to compute without asking.
    """

    def __init__(self, chance, person, columns, is_modest=True):
        self._chance = chance
        self._person = person
        self._is_modest = is_modest
        aimed = [name for name in ("age", person.secret, *MARKS[person.mark]) if name in columns]
        weighted = [*columns, *aimed * 3]
        self._numbers = [name for name in weighted if name in SCALES]
        self._categories = [name for name in weighted if name in CATEGORIES]

    def draw_term(self):
        """Return one or more atoms, joined by the operators of a formula."""
        forms = ["{a}"] * 6 + ["{a}:{b}", "{a} * {b}", "{a} * {b}", "({a} + {b})**2", "{a} * {b} - {a}"]
        if not self._is_modest:
            forms += ["{a}:{b}:{c}", "({a} + {b} + {c})^3"]
        first = self.draw_atom()
        if first.startswith("offset"):
            return first
        others = [self._chance.choice(self._categories + self._numbers) for _ in range(2)]
        if self._chance.random() < 0.3:
            others[0] = self.draw_function(self._chance.choice(self._numbers))
        return self._chance.choice(forms).format(a=first, b=others[0], c=others[1])

    def draw_atom(self):
        chance = self._chance
        column = chance.choice(self._numbers)
        kind = chance.choice(["column", "function", "function", "call", "call"])
        if kind == "column":
            return chance.choice([column, chance.choice(self._categories)])
        if kind == "function":
            return self.draw_function(column)
        return self.draw_call(chance.choice(list(atoms.CALLS)), column)

    def draw_function(self, column):
        return f"I({self._draw_expression(column, 1 if self._is_modest else 3)})"

    def draw_call(self, name, column):
        chance = self._chance
        if name in _OF_CATEGORIES:
            column = chance.choice(self._categories)
            return f"{name}({column}, reference='{chance.choice(CATEGORIES[column])}')"
        inner = f"log({column})" if name == "offset" else column
        if not self._is_modest:
            inner = self._draw_expression(column, 2)
        arguments = [f"{key}={self._draw_argument(key, column)}" for key in atoms.CALLS[name][1:]]
        return f"{name}({', '.join([inner, *arguments])})"

    def draw_constant(self, column):
        """Return a number at or next to the person's value; for a secret, one that divides its possible values."""
        chance = self._chance
        center, spread = SCALES[column]
        own = self._person.known.get(column)
        if own is not None and chance.random() < 0.7:
            return round(own + chance.choice([-0.01, 0, 0.01]), 4)
        if column == self._person.secret and self._person.mark == "highest secret" and chance.random() < 0.5:
            return round(center + 4.2 * spread, 2)
        return round(center + spread * chance.uniform(-0.7, 0.7), 2)

    def _draw_argument(self, key, column):
        chance = self._chance
        center, spread = SCALES[column]
        knots = sorted({center - 0.8 * spread, self.draw_constant(column), center + 0.8 * spread})
        if chance.random() < 0.15:
            knots = sorted({*knots, self.draw_constant(column), self.draw_constant(column)})
        knots = [round(each, 4) for each in knots]
        known = {
            "knots": knots,
            "breaks": chance.choice([knots, *[f"c(-Inf, {str(knots)[1:-1]}, Inf)"] * 2]),
            "degree": chance.randint(1, 3 if self._is_modest else 6),
            "lower_bound": center - 6 * spread,
            "upper_bound": center + 6 * spread,
            "right": chance.choice(["TRUE", "FALSE"]),
            "include_lowest": chance.choice(["TRUE", "FALSE"]),
            "raw": "TRUE",
        }
        return known.get(key, chance.choice([knots, knots[1], 2, "TRUE", "FALSE"]))

    def _draw_expression(self, column, depth):
        chance = self._chance
        if depth == 0:
            return column
        table = chance.choice([terms.FUNCTIONS, terms.COMPARISONS, terms.ARITHMETIC])
        operation = chance.choice(list(table))
        left = self._draw_expression(column, chance.randrange(depth))
        if table is terms.FUNCTIONS:
            return f"{operation}({left})"
        right = self.draw_constant(column)
        if operation == "Pow":
            right = chance.choice([2, 3, 0.5] if self._is_modest else [2, -1, -2, 12])
        elif operation in ("Mult", "Div"):
            right = 10.0 ** chance.choice([-6, -2, 1, 1, 2, 6])
        if not self._is_modest and chance.random() < 0.5:
            right = self._draw_expression(chance.choice(self._numbers), depth - 1)
        return _write_operation(operation, left, right)


def _write_operation(name, left, right):
    """Return the text of an operation, given the name of its class in `ast`."""
    operator = getattr(ast, name)()
    left, right = (ast.parse(str(each), mode="eval").body for each in (left, right))
    if isinstance(operator, ast.cmpop):
        return ast.unparse(ast.Compare(left, [operator], [right]))
    if isinstance(operator, ast.unaryop):
        return ast.unparse(ast.UnaryOp(operator, left))
    return ast.unparse(ast.BinOp(left, operator, right))
