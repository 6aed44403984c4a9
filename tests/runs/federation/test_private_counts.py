"""Counts of rows with noise: what a row changes, what that costs, and what remains of columns."""

from __future__ import annotations

from math import exp, sqrt
from statistics import NormalDist

import numpy as np
import polars as pl
import pytest

from quorate.core.errors import DataError, RecipeError
from quorate.privacy.differential.accounting import epsilon, normalize_releases
from quorate.runs.federation.checks.expected_privacy import describe_example_epsilon
from quorate.runs.federation.private_counts import (
    add_count_noise,
    count_noise_std,
    count_privacy_charges,
    describe_shared_columns,
)
from quorate.runs.recipe.recipe import resolve
from quorate.tasks.columns import ByName
from quorate.tasks.columns.encoding import fit_input_feature
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.shared import count_rows, disclose_columns, features, merge_schemas, refine_bins


def recipe(folder, task=None, **privacy):
    tables = {
        "workers": 3,
        "task": {"name": "table", "file": "a.csv", "target": "sick"} | (task or {}),
        "program": {"name": "federated", "rounds": 2, "cohort": 3, "batch": 100},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "privacy": {"example_clip_norm": 1.0, "example_noise_multiplier": 1.0} | privacy,
    }
    return resolve(tables, "made", folder)


def site(rows, seed=0):
    generator = np.random.default_rng(seed)
    values = {
        "age": generator.normal(50, 15, rows).round(1),
        "change": generator.normal(0, 3, rows),
        "day": 19_800 + generator.integers(0, 365, rows).astype(float),
        "income": generator.lognormal(10, 0.8, rows),
        "ward": np.where(np.arange(rows) < 20, "rare", np.array(["a", "b"])[generator.integers(0, 2, rows)]),
        "sick": np.array(["no", "yes"])[generator.integers(0, 2, rows)],
    }
    kinds = {"age": "number", "change": "number", "day": "date", "income": "number"}
    return ByName(
        {name: Column(name, kinds.get(name, "category"), pl.Series(name, each)) for name, each in values.items()}
    )


def test_count_noise_is_scaled_to_sensitivity_sqrt_k(tmp_path):
    columns = site(500)
    agreed, _ = merge_schemas([disclose_columns(columns, "sick")], noisy=True)
    without = ByName({name: each.take(pl.Series(range(499))) for name, each in columns.items()})
    moved = np.linalg.norm(count_rows(columns, agreed) - count_rows(without, agreed))
    assert moved == pytest.approx(sqrt(6))
    assert count_noise_std(recipe(tmp_path), 6) == pytest.approx(8.0 * moved)
    noise = add_count_noise(np.zeros(20_000), 8.0 * moved)
    assert noise.std() == pytest.approx(8.0 * moved, rel=0.05)


def test_epsilon_is_that_of_the_closed_form_of_gaussian_mechanisms(tmp_path):
    """Source: Balle and Wang, "Improving the Gaussian mechanism for differential privacy", ICML 2018, theorem 8."""
    (charge,) = count_privacy_charges(recipe(tmp_path, count_noise_multiplier=5.0), ["0", "1"])
    found = epsilon(normalize_releases({charge.release: charge.times}), 1e-5)
    phi, shift = NormalDist().cdf, sqrt(3) / 5.0  # of three releases together
    assert phi(shift / 2 - found / shift) - exp(found) * phi(-shift / 2 - found / shift) == pytest.approx(
        1e-5, rel=1e-3
    )
    assert count_privacy_charges(recipe(tmp_path, {"features": [{"name": "sick", "kind": "category"}]}), ["0"]) == []


def test_names_of_rare_categories_leave_no_site_unless_the_recipe_has_them(tmp_path):
    found = {each.name: each.categories for each in describe_shared_columns(recipe(tmp_path), site(2000), "sick")}
    assert (found["ward"], found["sick"]) == (("a", "b"), ("no", "yes"))
    known = recipe(tmp_path, {"categories": {"ward": ["rare", "b", "a"]}})
    found = {each.name: each.categories for each in describe_shared_columns(known, site(30), "sick")}
    assert (found["ward"], found["sick"]) == (("a", "b", "rare"), ())
    with pytest.raises(DataError, match="`sick` can't be predicted: fewer than two of its classes"):
        merge_schemas([describe_shared_columns(known, site(30), "sick")] * 2)


def agreed_with_noise(sites, multiplier=8.0):
    """Go through the exchange of all sites, with noise from a seed."""
    generator = np.random.default_rng(1)
    columns, _ = merge_schemas([disclose_columns(each, "sick") for each in sites], noisy=True)

    def total():
        one = multiplier * sqrt(len(columns))
        noise = sum(generator.normal(0, one, sum(each.size for each in columns)) for _ in sites)
        return sum(count_rows(each, columns) for each in sites) + noise, one * sqrt(len(sites))

    columns = refine_bins(columns, *total())
    return features(columns, *total())


def test_sites_with_a_thousand_rows_find_center_and_scale_in_spite_of_noise():
    sites = [site(1000, seed) for seed in range(3)]
    found = {each.name: each for each in agreed_with_noise(sites)}
    assert list(found) == ["age", "change", "day", "income", "ward", "sick"]
    for name in ("age", "change", "day", "income"):
        pooled = pl.concat([each[name].values for each in sites])
        exact = fit_input_feature(Column(name, found[name].kind, pooled))
        assert found[name].center == pytest.approx(exact.center, abs=0.35 * exact.scale)
        assert 0.6 < found[name].scale / exact.scale < 1.7
        assert not found[name].missing


def test_columns_that_noise_hides_are_left_out():
    assert [each.name for each in agreed_with_noise([site(40, seed) for seed in range(2)])] == ["ward", "sick"]


def test_noise_that_hides_a_whole_site_is_refused(tmp_path):
    with pytest.raises(RecipeError, match="noise that hides a whole site would drown these counts"):
        count_noise_std(recipe(tmp_path, clip_norm=1.0, noise_multiplier=1.0), 3)


@pytest.mark.integration
def test_the_forecast_contains_the_counts(tmp_path):
    rows = "".join(f"{n % 90 / 2},{'ny'[n % 2]}\n" for n in range(600))
    (tmp_path / "a.csv").write_text(f"age,sick\n{rows}")
    chosen = recipe(tmp_path, max_epsilon=0.5)
    text = describe_example_epsilon(chosen, chosen.training(3, tmp_path))
    assert ", with the counts by which sites agree on columns, delta" in text
    assert text.endswith("; `max_epsilon` = 0.5 ends the run earlier")
