"""The task with which an evaluation scores a fitted regression."""

import pytest
import torch

from quorate.core.errors import RecipeError
from quorate.runs.federation.common_task import agreed_task_settings
from quorate.tasks.tabular.regression_models import Risks, UnusedRisks
from tests.sites.site.requests import make_recipe

TASK = """
task.name = "table"
task.file = "ward.csv"
task.target = "cost"
task.weights = "fit.safetensors"
task.model = "linear"
task.formula = "cost ~ age"
task.regression = {family = "linear", risks = 0}
task.features = [{name = "age", kind = "number"}, {name = "cost", kind = "number"}]
"""
EVALUATION = 'program.name = "evaluation"'


def test_clients_get_the_regressions_settings_with_its_features():
    settings = agreed_task_settings(make_recipe(program=EVALUATION, task=TASK))
    assert settings.keys() >= {"features", "formula", "model", "regression"}
    assert settings.keys().isdisjoint({"file", "time"})


def test_only_an_evaluation_takes_a_fitted_formula_and_it_takes_no_subgroup():
    with pytest.raises(RecipeError, match=r"`formula` .* a setting of regressions"):
        make_recipe(task=TASK)
    with pytest.raises(RecipeError, match=r"`subgroup` .* a setting of regressions"):
        make_recipe('task.subgroup = {sex = "f"}', EVALUATION, TASK)


def test_a_cox_model_loads_its_baseline_but_ranks_by_hazards():
    model = UnusedRisks(2)
    model.load_state_dict(Risks(2).state_dict())
    assert model(torch.tensor([900.0, 800.0])).tolist() == [900, 800]
