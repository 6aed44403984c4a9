"""Which terms a site with rules computes without its operator, and where it counts people for them."""

from types import SimpleNamespace

import numpy as np
import polars as pl
import pytest
import torch

from quorate.statistics.disclosure.screening.ranges import list_knot_ranges, list_threshold_ranges
from quorate.tasks.columns import ByName
from quorate.tasks.columns.conditions import parse_conditions
from quorate.tasks.columns.kinds import Column
from quorate.tasks.disclosure.language import list_unsafe_terms
from quorate.tasks.disclosure.tables.undefined import blank_undefined, list_checked_atoms
from quorate.tasks.formula.parsing import parse_formula
from quorate.tasks.formula.splines import mark_intervals


@pytest.mark.parametrize(
    "formula",
    [
        "log(y + 1) ~ I(a / 10) + I((b - 60) / 10) + I(-c) + C(k) + log(d / 88.4) + sqrt(e) + log1p(f)",
        "I(y > 3) ~ a + I(a^2) + I((b - 60)**3) + I(c**2 / 100) + poly(d, 3) + I(log(e)**2)",
        "y ~ I(a >= 65) * b + I(a * c) + I((a - 65) * (a >= 65)) + offset(log(days / 365.25))",
        "Surv(t, y) ~ cut(a, c(-Inf, 50, Inf)) * b + rcs(log(c), [1, 2, 3.25]) + bs(d, [50], 3, 0, 100)",
    ],
)
def test_textbook_formulas_need_no_approval(formula):
    assert list_unsafe_terms({"formula": formula}) == []


@pytest.mark.parametrize(
    "term",
    [
        *("log(x - 17.9999999)", "log(x - 1)", "log(x + 1e-5)", "log(x / 18 + 1)", "log1p(-x)", "sqrt(90 - x)"),
        *("I(1 / x)", "I(1 / (x - 3))", "abs(x - 3)", "exp(x)", "I(2**x)", "I(x**4)", "I((x**2)**2)", "poly(x, 4)"),
        *("I(x == 3)", "I(x + 1e-9 * (x > 3))", "I(x + (x > 3))", "I((x - 3)**2 < 1)", "I(x > z)", "log(log(x))"),
        *("I(x > 3):I(x < 4)", "I((x > 3) * (x < 4))", "I(x**3):I(x**2)", "x:z:w", "I(x * z):w", "I(x + z / 1000)"),
        *("I(x + 1e16)", "I(x / 1e6 + 1e6)", "I(x * 1e-320)", "rcs(x, [1, 2, 2.9999999])", "rcs(1 / x, [1, 2, 3])"),
        *("offset(x)", "offset(9 * log(x))", "offset(log(x)) + offset(log(2 * x))", "cut(x**2, [0, 1, 2])"),
        "log(x) + log(x + 1) + sqrt(x) + I(x**2)",
    ],
)
def test_terms_that_can_be_aimed_at_a_person_are_listed(term):
    assert list_unsafe_terms({"formula": f"y ~ a + {term}"})


def test_steep_outcome_is_listed():
    (sentence,) = list_unsafe_terms({"formula": "exp(y) ~ a"})
    assert sentence.startswith("The outcome `exp(y)` can be so steep")


@pytest.mark.parametrize(
    ("list_ranges", "right", "expected"),
    [
        (list_threshold_ranges, "I(x > 4) + I(z > 5)", ""),
        (list_threshold_ranges, "I(x > 4) + I(4 <= x):z", "0123 4 56789"),
        (list_threshold_ranges, "cut(x, [-Inf, 2, Inf]) + I(z * (x < 7))", "012 3456 789"),
        (list_knot_ranges, "rcs(x, [1, 4, 8]) + I(x >= 4)", "01 23 4567 89"),
        (list_knot_ranges, "bs(x / 10, [0.3], 1, 0, 1) + bs(log2(x + 1), [3], 1, 0, 9)", "0123 4567 789"),
        (list_knot_ranges, "bs(log1p(x), [1.5], 1, 0, 3)", "0123 456789"),
    ],
)
def test_ranges_lie_between_the_edges_of_all_terms(list_ranges, right, expected):
    cuts = [term[0] for term in list_ranges(parse_formula(f"y ~ {right}").terms)]
    marks = [each for cut in cuts for each in mark_intervals(cut.spline, torch.arange(10.0).double()).T]
    assert " ".join("".join(map(str, np.flatnonzero(each == 1))) for each in marks) == expected


@pytest.mark.parametrize(
    ("term", "values", "rows", "blanked"),
    [
        ("log(x)", [0] * 4, {}, 4),
        ("log(x)", [0] * 5, {}, 0),
        ("log(x)", [0] * 5 + [-1], {"x": {"not": 0}}, 1),
        ("log(x)", [-9, -10, -11, -12, -13], {}, 0),
        ("log(x)", [-9, -10, -11, -12, -13], {"x": {"min": -13}}, 5),
        ("log(x - 13)", [9, 10, 11, 12, 13], {}, 5),
    ],
)
def test_only_undefined_values_of_many_people_are_left_to_be_refused(term, values, rows, blanked):
    gate = SimpleNamespace(rules=SimpleNamespace(group_size=5), count_people_in_rows=lambda it: len(it["x"].values))
    columns = ByName({"x": Column("x", "number", pl.Series([*values, 50], dtype=pl.Float64))})
    found = blank_undefined(gate, parse_formula(f"y ~ {term}").atoms, columns, parse_conditions(rows))
    assert found["x"].values.null_count() == blanked
    assert not columns["x"].values.null_count()


def test_rare_negative_time_and_late_entry_count_as_missing():
    gate = SimpleNamespace(rules=SimpleNamespace(group_size=5))
    table = pl.DataFrame({"start": [0.0, 0.0, 9.0], "stop": [5.0, -1.0, 5.0]})
    columns = ByName({each.name: Column(each.name, "number", each) for each in table})
    found = blank_undefined(gate, list_checked_atoms([], "stop", "start"), columns, ())
    assert found["stop"].values.to_list() == [5, None, None]
