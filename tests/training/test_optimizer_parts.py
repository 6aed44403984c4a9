"""An optimizer function on parts of a model; `tests/conformance/settings/` has the runs of all programs."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.core.errors import RecipeError
from quorate.core.layout import Layout
from quorate.runs.run import resume, simulate
from quorate.training.own_optimizer import OwnOptimizer
from tests.commands import stop_at
from tests.conformance.recipes.drawing import build_recipe, make_plain_tables
from tests.runs.check_lines import summary
from tests.tiny import randn

FIRST = 8 * 6 + 6  # entries of the first layer


def build_model():
    return nn.Sequential(nn.Linear(8, 6), nn.Linear(6, 2))


def update_first_layer(make, device):
    whole = Layout.from_module(build_model().to(device))
    return OwnOptimizer("mine", make=make)._update_part(whole.between(0, FIRST), whole)


class Subclass(torch.optim.Adam):
    pass


class Clipping(torch.optim.SGD):
    def step(self):
        nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 100.0)
        super().step()


@pytest.mark.parametrize("device", ["cpu", "meta"])
@pytest.mark.parametrize("kind", [torch.optim.Adagrad, torch.optim.Adafactor, Subclass])
def test_a_part_takes_the_steps_of_pytorch_and_keeps_no_other_parameters(kind, device):
    update = update_first_layer(lambda params: kind(params, lr=0.1), device)
    layer = build_model()[0]
    plain = kind(layer.parameters(), lr=0.1)
    parameters = nn.utils.parameters_to_vector(layer.parameters()).detach()
    state = {}
    for step in range(3):
        gradient = randn(FIRST, seed=step)
        layer.weight.grad, layer.bias.grad = update.layout.views(gradient).values()
        plain.step()
        parameters, state = update(parameters, gradient, state)
    assert torch.equal(parameters, nn.utils.parameters_to_vector(layer.parameters()))
    others = update._made[1].param_groups[0]["params"][2:]
    assert [each.untyped_storage().nbytes() for each in others] == [4, 4]


def test_an_optimizer_that_couples_parameters_is_refused():
    with pytest.raises(RecipeError, match="needs the gradients of all parameters"):
        update_first_layer(lambda params: Clipping(params, lr=0.1), "cpu")


def test_a_function_that_reads_the_weights_of_a_divided_model_is_refused():
    def make(params):
        return torch.optim.SGD([{"params": [each], "lr": each.norm().item()} for each in params])

    assert update_first_layer(make, "cpu").first_lr > 0
    with pytest.raises(RecipeError, match="reads the values of parameters"):
        update_first_layer(make, "meta").settings_at(0)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")
@pytest.mark.parametrize(
    ("program", "settings"),
    [
        ("pipeline", {"optimizer.clip_norm": 0.1}),
        ("pipeline", {"mesh.data": 1, "cut": {"name": "equal"}, "workers": 6}),
        ("sharded_sgd", {"unfreeze": {"0": 1}}),
        ("sharded_sgd", {"program.shards": "parameters"}),
        ("split_learning", {"unfreeze": {"0": 1}}),
    ],
)
def test_a_run_passes_its_checks_and_resumes_exactly(program, settings, tmp_path):
    optimizer = {"name": "tests.conformance.settings.tasks:make_optimizer", "lr": 0.05, "adaptive": True, "decay": 0.5}
    recipe = build_recipe(make_plain_tables(program, normalises=True), {"optimizer": optimizer, **settings})
    assert not [text for _, text in summary(recipe) if "make_optimizer` failed" in text]
    whole = simulate(recipe, recipe.workers, tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        simulate(recipe, recipe.workers, tmp_path / "stopped", progress=stop_at(3))
    assert resume(tmp_path / "stopped")["parameters_sha256"] == whole["parameters_sha256"]
