"""Formulas are expanded as in R, and are never code."""

import numpy as np
import pytest
import torch
from scipy.interpolate import BSpline

from quorate.core.errors import RecipeError
from quorate.tasks.formula.matrix import compute_term
from quorate.tasks.formula.parsing import parse_formula
from quorate.tasks.formula.terms import name_term


@pytest.mark.parametrize(
    ("right", "terms"),
    [
        ("a * b + c", "a, b, c, a:b"),
        ("1 + (a + b + c)^2 - a:c", "a, b, c, a:b, b:c"),
        ("log(lambda) + lambda.1", "log(lambda), lambda.1"),
        ("a:b + b:a + offset(log(t))", "a:b"),
        ("`Age (years)` + log(`a b` + 1) + I(ph.ecog^2) + class", "Age (years), log(a b + 1), I(ph.ecog ** 2), class"),
        ("C(a, Treatment('x^2')) * rcs(b, c(-1, 0, 1))", "a, rcs(b), a:rcs(b)"),
    ],
)
def test_operators_are_expanded(right, terms):
    assert ", ".join(map(name_term, parse_formula(f"y ~ {right}").terms)) == terms


@pytest.mark.parametrize(
    "right",
    [
        *("open('made', 'w')", "I(open('made', 'w'))", "{open('made', 'w')}", "C(a, open('made', 'w'))"),
        *("__import__('os').mkdir('made')", "I(a.__class__)", "I([b for b in a])", "I((lambda: a)())", "I(a[0])"),
        *("I(9**9**9**9)", "log(*a)", "log(**a)", "I(f'{a}')", "rcs(a, range(9))", "rcs(a, 4)", "bs(a, knots=[1])"),
        *(
            *("cut(a, 3)", "cut(a, c(1, 1, 2))", "cut(a, c(1, 2, 3), F)", "cut(a, c(1, 2, 3)):b", "poly(a, 2, raw=F)"),
            "a - 1",
            "a - b",
            "0 + a",
            ".",
            "a + (1 | b)",
            "a / 10",
            "a^2",
            "a + 2",
            "a +",
            "(a",
            "",
            "1",
            "a ~ b",
            "a + C(a)",
        ),
        " * ".join(f"x{n}" for n in range(100)),
        f"({' + '.join(f'x{n}' for n in range(150))})**3",
        " + ".join(f"x{n}" for n in range(300)),
        "log(" * 700 + "a" + ")" * 700,
        "a+" * 5000 + "a",
    ],
    ids=lambda text: text[:30],
)
def test_code_and_too_many_terms_are_refused(right, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(RecipeError, match="`formula`"):
        parse_formula(f"y ~ {right}")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("degree", [1, 2, 3])
def test_b_splines_equal_scipy_within_and_beyond_their_bounds(degree):
    x = np.linspace(-2, 12, 29)
    (term,) = parse_formula(f"y ~ bs(x, [3, 4], {degree}, 0, 10)").terms
    expected = BSpline.design_matrix(x, [0] * (degree + 1) + [3, 4] + [10] * (degree + 1), degree, extrapolate=True)
    np.testing.assert_allclose(compute_term(term, {"x": torch.tensor(x)}), expected.toarray()[:, 1:], atol=1e-12)


@pytest.mark.parametrize(
    ("more", "levels", "codes"),
    [
        ("", "(0,1] (1,2]", [np.nan, 1, 2]),
        (", right=FALSE", "[0,1) [1,2)", [1, 2, np.nan]),
        (", include.lowest=TRUE", "[0,1] (1,2]", [1, 1, 2]),
        (", right=False, include_lowest=T", "[0,1) [1,2]", [1, 2, 2]),
    ],
)
def test_cut_has_the_levels_and_codes_of_r(more, levels, codes):
    (term,) = parse_formula(f"y ~ cut(x, c(0, 1, 2){more})").terms
    columns = {"x": torch.arange(3.0).double()}
    assert " ".join(term[0].spline.intervals) == levels
    np.testing.assert_array_equal(compute_term(term, columns)[:, 0] + 1, codes)
    np.testing.assert_array_equal(term[0].find_undefined(columns), np.isnan(codes))


def test_comparisons_tell_large_codes_apart():
    (term,) = parse_formula("y ~ I(x == 44054006)").terms
    assert compute_term(term, {"x": torch.tensor([44054006, 44054008]).double()}).tolist() == [[1], [0]]
