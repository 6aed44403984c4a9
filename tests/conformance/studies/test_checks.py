"""Each kind of data fault, at one site, in each role of a column. `QUORATE_ALL_CASES=1` runs each in all three ways."""

import os
import re
from functools import partial

import numpy as np
import pandas as pd
import pytest

from quorate.core.errors import DataError
from quorate.statistics.checks.findings import _TEXTS
from tests.conformance.studies import ways
from tests.conformance.studies.generated import generate, make_rows

pytestmark = pytest.mark.integration
ALL_CASES = bool(os.environ.get("QUORATE_ALL_CASES"))
CRITERIA = {"height": {"min": -5}, "ward": {"not": "day"}}
RECIPES = {
    "cox": {"formula": "Surv(start, stop, y) ~ age + smoker + arm + offset(log(years))", "event": 1},
    "linear": {"formula": "y ~ age + creatinine + arm"},
    "grouped": {"formula": "Surv(start, stop, y) ~ age", "group": "patient"},
}


def replace_some(value, tenths):
    return lambda values, rows: values.mask(np.arange(len(values)) % 10 < tenths, value)


OF_NUMBERS = {
    "larger": lambda values, rows: values * 12,
    "smaller": lambda values, rows: values / 12,
    "sentinel": replace_some(99999, 1),
    "constant": lambda values, rows: values * 0 + values.max(),
    "missing": replace_some(np.nan, 4),
    "unit": lambda values, rows: values.astype(str) + " kg",
}
ROLES = [*(("cox", name) for name in ("age", "years", "stop", "start", "height")), ("linear", "y")]
FAULTS = [(recipe, column, kind, change) for recipe, column in ROLES for kind, change in OF_NUMBERS.items()]
FAULTS += [
    ("cox", "age", "sentinel", replace_some(0, 1)),
    ("cox", "age", "range", lambda values, rows: values + 37),
    ("cox", "height", "range", lambda values, rows: values + 60),
    ("linear", "y", "range", lambda values, rows: -values),
    ("cox", "smoker", "codes", lambda values, rows: values + 1),
    ("cox", "y", "codes", lambda values, rows: values + 1),
    ("cox", "arm", "codes", lambda values, rows: values.replace("drug", "verum")),
    ("cox", "arm", "constant", replace_some("drug", 10)),
    ("cox", "y", "constant", replace_some(1, 10)),
    ("cox", "ward", "constant", replace_some("east", 10)),
    ("cox", "smoker", "frequencies", replace_some(1, 8)),
    ("cox", "arm", "frequencies", lambda values, rows: values.mask(np.arange(len(values)) % 7 > 0, "drug")),
    ("cox", "y", "frequencies", replace_some(0, 8)),
    ("cox", "ward", "frequencies", replace_some("day", 6)),
    *(("cox", name, "missing", replace_some(np.nan, 4)) for name in ("arm", "y", "ward")),
    *(("cox", name, "selective", lambda values, rows: values.mask(rows.y == 0)) for name in ("age", "stop", "start")),
    ("cox", "smoker", "leak", lambda values, rows: rows.y),
    ("linear", "age", "leak", lambda values, rows: rows.y * 3 + values / 100),
    ("grouped", "patient", "blank groups", replace_some(np.nan, 2)),
    ("grouped", "patient", "overlaps", lambda values, rows: values // 2 * 2),
    ("linear", "patient", "duplicates", None),
]


def plant(recipe, column, kind, change):
    """Return rows in which the last site has a fault."""
    rows = make_rows(0, "linear" if recipe == "linear" else "cox", [300] * 3, has_entry=True)
    rows["height"] = rows.weight + 90
    rows["ward"] = np.where(rows.index % 11 > 1, "east", "day")
    if recipe != "linear":  # the entry stays before the end
        rows["stop"] = rows.stop * 10 + (100_000 if column == "start" else 2000)
    own = rows[rows.site == 2].copy()
    others = rows[rows.site < 2].copy()
    if change is None:
        return pd.concat([rows, own])
    own[column] = change(own[column], own)
    if kind == "unit":
        others[column] = others[column].astype(str) + " lb"
    return pd.concat([others, own])


def list_findings(study):
    return [re.sub(r"`c(\d)`", r"`site-\1`", each) for each in study.regression.warnings if " at site" in each]


def test_every_kind_of_finding_has_a_case():
    assert {kind for _, _, kind, _ in FAULTS} | {"no outcome"} == _TEXTS.keys()


CHOSEN = FAULTS if ALL_CASES else list({fault[2]: fault for fault in [*FAULTS, *FAULTS[:36:7]]}.values())


@pytest.mark.slow
@pytest.mark.parametrize("fault", CHOSEN, ids=lambda fault: "-".join(fault[:3]))
def test_a_fault_has_the_same_warning_however_the_study_runs(fault, tmp_path):
    recipe, column, kind, _ = fault
    rows = plant(*fault)
    tables = {"task": RECIPES[recipe] | {"rows": CRITERIA}, "study": {"describe": False}}
    found = list_findings(ways.simulate(tmp_path / "simulated", rows, tables))
    kind = "no outcome" if (column, kind) == ("y", "missing") else kind
    assert _TEXTS[kind].format(column=column, where="at site `site-2`") in found
    assert all("at site `site-2`" in each for each in found)
    assert list_findings(ways.attend(tmp_path / "masked", rows, tables, private_defaults=True)) == found
    if ALL_CASES or kind == "smaller":
        assert list_findings(ways.join(tmp_path / "joined", rows, tables)) == found
        assert list_findings(ways.attend(tmp_path / "attended", rows, tables, site_sums=True)) == found


@pytest.mark.slow
def test_clean_studies_rarely_have_a_finding(tmp_path):
    count = 100 if ALL_CASES else 4
    found = {}
    for seed in range(count):
        random = np.random.default_rng(seed)
        case = generate(1000 + seed, random.integers(25, 400, random.integers(2, 7)).tolist())
        recipe = case.build_recipe(min_cell=1)
        recipe["task"]["rows"] = {"weight": {"min": 55}}
        found[seed] = list_findings(ways.simulate(tmp_path / str(seed), case.rows, recipe))
    warned = {seed: each for seed, each in found.items() if each}
    print(f"{len(warned)} of {count} clean studies have a finding: {warned}")
    assert len(warned) <= count // 20, warned


@pytest.mark.slow
@pytest.mark.parametrize(
    ("values", "task", "warning"),
    [
        (["remission", "progression"], {}, "by alphabetical order"),
        ([250.0, 250.1], {}, "If they are codes"),
        ([250.0, 250.1, 401.9], {"event": "250.1"}, "`250.0 or 401.9` counts as no event"),
        ([0, 1], {"rows": {"sex": ["female", "mael"]}}, "`sex = mael`, which no or very few rows have"),
    ],
)
@pytest.mark.parametrize("way", [ways.simulate, ways.attend, partial(ways.attend, private_defaults=True)])
def test_a_doubtful_reading_of_the_recipe_is_a_warning(values, task, warning, way, tmp_path):
    rows = make_rows(0, "logistic", [120] * 3)
    rows["y"] = np.resize(values, len(rows))
    assert warning in " ".join(way(tmp_path, rows, {"task": {"formula": "y ~ age", **task}}).regression.warnings)


def test_codes_that_are_one_number_are_not_merged(tmp_path):
    rows = make_rows(0, "logistic", [120])
    rows["code"] = np.resize(["250.1", "250.10", "401.9"], len(rows))
    with pytest.raises(DataError, match="differ only in zeros"):
        ways.simulate(tmp_path, rows, {"task": {"formula": "y ~ C(code)"}})


def test_rows_with_the_same_gaps_are_no_duplicates(tmp_path):
    rows = make_rows(0, "logistic", [200])
    rows.loc[:40, ["age", "weight", "creatinine"]] = np.nan
    study = ways.simulate(tmp_path, rows, {"task": {"formula": "y ~ age + weight + creatinine + arm"}})
    assert "equal another one" not in " ".join(study.regression.warnings)
