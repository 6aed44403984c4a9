"""Measures for early stopping from the sums of all clients, compared with scikit-learn's on the pooled rows."""

from __future__ import annotations

import math
from types import SimpleNamespace

import pytest
import torch

from quorate.core.errors import RecipeError
from quorate.core.jsonl import read_lines
from quorate.federated.client import make_client
from quorate.federated.pooled_measures import list_pooled_measures
from quorate.runs import run_folder
from quorate.runs.run import simulate
from quorate.tasks.columns import measures
from quorate.tasks.records import Schema, Variable
from tests.runs.validation.tables import make_recipe, write_sites

GENERATOR = torch.Generator()


def pool(target, output, y, loss=torch.nn.functional.cross_entropy):
    """Return all measures of rows that are dealt out to three clients, sorted so that the first has one class."""
    schema = Schema((), target, 0 if len(target.categories) == 2 else None)
    known = list_pooled_measures(SimpleNamespace(records=SimpleNamespace(schema=schema), loss=loss))
    parts = y.argsort().split([20, 80, len(y) - 100])
    return {
        name: each.evaluate(sum(each.summarize(output[part], y[part]) for part in parts))
        for name, each in known.items()
    }


@pytest.mark.integration
@pytest.mark.parametrize(("classes", "shift", "spread"), [(2, 0.0, 3.0), (2, 4.0, 0.3), (2, 0.0, 0.1), (3, 0.0, 1.0)])
def test_measures_of_classes_are_those_of_the_pooled_rows(classes, shift, spread):
    from sklearn import metrics

    y = torch.randint(classes, (400,), generator=GENERATOR.manual_seed(0))
    output = spread * (torch.randn(400, classes, generator=GENERATOR) + torch.eye(classes)[y])
    output[:, 0] += shift
    weights, names = torch.arange(1.0, classes + 1), tuple("abc"[:classes])
    found = pool(Variable("y", names), output, y, torch.nn.CrossEntropyLoss(weights))
    risks = output.double().softmax(dim=1)
    scores = risks[:, 1] if classes == 2 else risks
    assert found["auc"] == pytest.approx(metrics.roc_auc_score(y, scores, multi_class="ovr"), abs=2e-3)
    assert found["brier"] == pytest.approx(metrics.brier_score_loss(y, scores))
    assert found["loss"] == pytest.approx(metrics.log_loss(y, risks, sample_weight=weights[y]), rel=1e-5)
    for name in found.keys() - {"loss", "auc"}:
        assert measures.classification_metrics(names)[name](output, y) == pytest.approx(found[name])


def test_regression_metrics_equal_those_of_the_pooled_rows():
    y = 1e4 + 50 * torch.randn(300, generator=GENERATOR.manual_seed(0), dtype=torch.float64)
    errors = 20 * torch.randn(300, generator=GENERATOR)
    expected = {
        "r2": float(1 - errors.square().mean() / y.var(correction=0)),
        "rmse": float(errors.square().mean().sqrt()),
        "mean_absolute_error": float(errors.abs().mean()),
    }
    assert pool(Variable("y", (), 9990.0, 70.0), y + errors, y) == pytest.approx(expected, rel=1e-5)
    assert {name: each(y + errors, y) for name, each in measures.regression_metrics().items()} == pytest.approx(
        expected, 1e-5
    )


def test_a_measure_is_undefined_if_the_model_has_diverged_or_all_rows_are_alike():
    y, output = torch.zeros(120, dtype=torch.int64), torch.ones(120, 2)
    assert math.isnan(pool(Variable("y", ("a", "b")), output, y)["auc"])
    assert math.isnan(pool(Variable("y"), output[:, 0], y + 0.3)["r2"])
    output[5] = math.inf
    assert all(map(math.isnan, pool(Variable("y", ("a", "b")), output, y).values()))


@pytest.mark.slow
@pytest.mark.parametrize("privacy", [{}, {"secure_aggregation": True}])
def test_a_federation_selects_by_the_pooled_auc_to_which_a_site_with_one_class_contributes(tmp_path, privacy):
    from sklearn.metrics import roc_auc_score

    write_sites(tmp_path, healthy=[3])
    recipe = make_recipe(tmp_path, early_stopping={"metric": "auc", "validation": 0.4}, privacy=privacy)
    result = simulate(recipe, 4, tmp_path / "run", tmp_path, more={run_folder.WITHOUT_REPORT: "a test"})
    training = recipe.training(4, tmp_path)
    clients, train = make_client(recipe.program, training, recipe.exchange, 4), training.task.train
    rows = torch.cat([clients.find_selection_data(*each).positions for each in enumerate(training.shards)])
    stored = torch.cat([each.view(-1) for each in reversed(load_parameters(tmp_path / "run").values())])
    recorded = [line["clients_auc"] for line in read_lines(tmp_path / "run" / "metrics.jsonl") if "clients_auc" in line]
    recorded.append(list(read_lines(tmp_path / "run" / "metrics.jsonl"))[-1]["last_clients_auc"])
    for parameters, value in ((training.initial(), recorded[0]), (stored, max(recorded))):
        scores = training.outputs(parameters, train.x[rows]).diff(dim=1)
        assert value == pytest.approx(roc_auc_score(train.y[rows], scores), abs=2e-3)
    assert result["selected_on"] == "validation"


def load_parameters(run):
    from safetensors.torch import load_file

    return dict(sorted(load_file(run / "parameters.safetensors").items()))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"early_stopping": {"metric": "r2"}}, "measure their accuracy, loss, brier, calibration_error or auc"),
        ({"record": {"commitments": "digests"}}, "sums for `auc`, which audits and commitments don't cover"),
    ],
)
def test_what_clients_can_not_pool_is_refused(tmp_path, changes, message):
    write_sites(tmp_path)
    recipe = make_recipe(tmp_path, **{"early_stopping": {"metric": "auc", "validation": 0.2}} | changes)
    with pytest.raises(RecipeError, match=message):
        simulate(recipe, 4, tmp_path / "run", tmp_path)
