"""A federation's model is measured with intervals, in a simulation and over a network."""

from __future__ import annotations

import numpy as np
import pytest

from quorate.federated import held_out
from quorate.runs import run as runs
from quorate.runs import run_folder
from quorate.runs.federation import study
from quorate.runs.recipe.recipe import parse
from quorate.runs.result import summary
from quorate.statistics.results import read_study
from tests.engines.federation_lab import create_identities
from tests.runs.federation.table_sites import federated

pytestmark = pytest.mark.integration

RECIPE = """
workers = 3
[task]
name = "table"
file = "patients*.csv"
test_file = "tested*.csv"
target = "sick"
model = "linear"
threshold = 0.4
[partition]
name = "natural"
[program]
name = "federated"
rounds = 3
cohort = 3
batch = 32
[optimizer]
name = "sgd"
lr = 0.5
[privacy]
secure_aggregation = true
"""


def write_tables(folder, site):
    """Write a site's tables, and return the outcomes of its test rows. The last site learns from misleading rows."""
    folder.mkdir(exist_ok=True)
    rng = np.random.default_rng(site)
    for name, rows in (("patients", 30 if site == 2 else 200), ("tested", 150)):
        marker = rng.normal(size=rows).round(3)
        is_sick = rng.logistic(size=rows) < (-1.5 if (site, name) == (2, "patients") else 1.5) * marker
        lines = [f"{x},{'yes' if y else 'no'}\n" for x, y in zip(marker, is_sick, strict=True)]
        (folder / f"{name}{site}.csv").write_text("".join(["marker,sick\n", *lines]))
    return is_sick, marker


def simulate(tmp_path, more="", name="run"):
    for site in range(3):
        write_tables(tmp_path / "data", site)
    result = runs.simulate(parse(RECIPE + more, "recipe", tmp_path), 3, tmp_path / name, tmp_path / "data")
    return result, run_folder.read(tmp_path / name)


@pytest.mark.slow
def test_a_real_federation_and_its_simulation_have_the_auc_of_the_pooled_rows(tmp_path):
    from sklearn.metrics import roc_auc_score

    tested = [write_tables(tmp_path / f"s{site}", site) for site in range(3)]
    recipe = parse(f"{RECIPE}[study]\ndescribe = true\n", "recipe", tmp_path)
    _, (result,), log = federated(tmp_path, create_identities(tmp_path / "identities", 3), recipe)
    assert isinstance(result, dict), log
    simulate(tmp_path, name="simulated")
    for name in ("run", "simulated"):
        (validation,) = read_study(tmp_path / name).validations
        expected = roc_auc_score(*np.concatenate(tested, axis=1))  # the model's risk rises with the marker
        assert validation.pooled.measures["auc"].value == pytest.approx(expected, abs=0.002)
        names = read_study(tmp_path / name).sites
        sites = sorted(names, key=names.get) if name == "simulated" else list(names)
        by_site = [validation.by_site[site].measures["auc"].value for site in sites]
        assert by_site == pytest.approx([roc_auc_score(*each) for each in tested])
        assert [validation.gains[site].verdict for site in sites] == ["can't tell", "can't tell", "better"]
        assert (validation.threshold, validation.warnings) == (0.4, ())
    found, facts = read_study(tmp_path / "run"), run_folder.read(tmp_path / "run")
    assert (found.target, found.event, found.notes) == ("sick", "yes", ())
    assert found.cohort is not None
    assert facts["evaluation"]["measures"]["auc"] == found.validations[0].pooled.measures["auc"].model_dump()
    lines = summary(result, facts, None)
    assert any(line.startswith(f"  {found.sites[2]}: AUC") and "own model: better" in line for line in lines)
    assert not any(b"note answers" in each.read_bytes() for each in (tmp_path / "run" / "federation").glob("*.*"))


def test_the_model_is_the_same_if_the_evaluation_is_off_or_fails(tmp_path, monkeypatch):
    off, facts = simulate(tmp_path, "[comparison]\nclients = 0\n", "off")
    assert "evaluation" not in facts

    def fail(schema, parameters):
        yield from ()
        raise ZeroDivisionError

    monkeypatch.setattr(held_out, "evaluate_model", fail)
    failed, facts = simulate(tmp_path)
    assert [failed[name] == off[name] for name in ("parameters_sha256", "bytes", "clock_seconds")] == [True] * 3
    assert "the evaluation has failed: ZeroDivisionError()" in summary(failed, facts, None)
    assert read_study(tmp_path / "run") is read_study(tmp_path / "off") is None


def test_a_simulation_of_many_clients_has_the_comparison_only(tmp_path, monkeypatch):
    monkeypatch.setattr(study, "MAX_SIMULATED_CLIENTS", 2)
    _, facts = simulate(tmp_path)
    assert ("comparison" in facts, "evaluation" in facts) == (True, False)


def test_clients_with_different_data_get_no_verdict_on_common_test_rows(tmp_path):
    for site in range(3):
        write_tables(tmp_path / "data", site)
    recipe = parse(RECIPE.replace('"natural"', '"dirichlet"\nalpha = 5.0'), "recipe", tmp_path)
    runs.simulate(recipe, 3, tmp_path / "run", tmp_path / "data")
    (validation,) = read_study(tmp_path / "run").validations
    assert (validation.pooled.rows, validation.by_site, validation.gains) == (450, {}, {})
    assert "held_out = 0.2" in validation.warnings[0]
