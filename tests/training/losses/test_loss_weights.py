from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from quorate.core.errors import QuorateWarning, RecipeError
from quorate.core.prng import Rand
from quorate.runs.loss_notes import describe_loss
from quorate.runs.recipe.given import build_recipe
from quorate.tasks import Data, Task, own_loss
from quorate.tasks.partitions.iid import iid
from quorate.training.batched_gradients import compute_vectorised
from quorate.training.gradient import Batch, TaskError
from quorate.training.losses import loss_weights
from quorate.training.splitting.divided_training import DividedTraining
from tests.conformance.training import losses
from tests.tiny import training


def batch_of(indices, parts=1):
    return Batch(torch.tensor(list(indices)), len(indices), ("forward", 0, 0), Rand(0), parts)


def require_equal_in_parts(made, samples=losses.SAMPLES, parts=5):
    whole, divided = (made.gradient(made.initial(), batch_of(range(samples), each)) for each in (1, parts))
    assert divided[0] == pytest.approx(whole[0], rel=1e-6)
    torch.testing.assert_close(divided[1], whole[1])


@pytest.mark.integration
@pytest.mark.parametrize("name", losses.LOSSES)
def test_only_losses_that_are_no_mean_over_the_samples_are_weighted(name):
    made = training(losses.task(name))
    assert made.loss_weights.vary == (name not in losses.PROPORTIONAL)
    require_equal_in_parts(made)


@pytest.mark.parametrize("name", ["cross_entropy", "own mean", "all tokens"])
def test_samples_that_are_read_one_by_one_are_not_counted_if_all_are_alike(name):
    assert not training(losses.task(name, lazy=True)).loss_weights.vary


@pytest.mark.parametrize("name", ["tokens", "shifted", "padded", "in the model", "declared"])
def test_usual_labels_are_counted_without_a_forward_pass(name):
    assert not training(losses.task(name)).loss_weights.need_forward


def test_a_loss_that_branches_is_weighted_if_the_first_samples_tried_have_no_label():
    x, y = losses.tensors("padded")
    y[0], y[6] = losses.PAD, losses.PAD
    require_equal_in_parts(training(replace(losses.task("branching"), train=Data(x, y))))


def test_parameter_penalty_is_not_weighted_as_a_sum_over_samples():
    model = losses.layers()
    task = replace(losses.task("tokens"), model=lambda: model)
    made = training(replace(task, loss=lambda output, y: losses.flat(output, y) + model[0].weight.abs().sum()))
    require_equal_in_parts(made)


@pytest.mark.parametrize(
    "loss",
    [
        lambda output, y: F.mse_loss(output, y, reduction="sum").sqrt(),
        lambda output, y: 1 - (output * y).sum() / (output.square().sum() + y.square().sum()),
    ],
)
def test_a_reduction_inside_a_nonlinear_function_is_left_alone(loss):
    assert not training(replace(losses.task("own mean"), loss=loss)).loss_weights.terms


def test_a_mask_that_the_model_draws_is_counted_as_it_is_drawn():
    class Masking(nn.Linear):
        def forward(self, x, targets=None):
            mask = torch.rand_like(x) < 0.5
            return x, ((self.bias - x).square() * mask).sum() / mask.sum()

    data = Data(torch.ones(12, 3), torch.ones(12))
    made = training(Task(lambda: Masking(1, 1), own_loss, data, data))
    require_equal_in_parts(made)  # all entries are equal, so that any weights that sum to 1 give the same


@pytest.mark.parametrize("name", ["tokens", "masked mean", "in the model"])
def test_a_batch_without_labels_has_the_gradient_0(name):
    made = training(losses.task(name))
    with pytest.warns(QuorateWarning, match="all labels of a batch are ignored"):
        (loss, gradient), _ = compute_vectorised(
            made.gradient, [(made.initial(), batch_of(each)) for each in ([1, 2], [0, 4])]
        )
    assert loss == 0
    assert not gradient.any()


def test_a_label_that_was_not_among_the_tried_samples_is_counted_or_stops_the_run(monkeypatch):
    made = training(losses.task("ignored", lazy=True))
    monkeypatch.setattr(loss_weights.LossWeights, "_read", [((), torch.tensor([1]))])
    assert made.loss_weights.assumed is not None
    require_equal_in_parts(made)
    x, y = made.train.take(torch.arange(8), made.rand)
    assert 0 < int((y == -100).sum()) < 8
    part = batch_of(range(8))._replace(normalizers=made.loss_weights.assumed)  # as one of several workers has it
    with pytest.raises(TaskError, match="another number of labels"):
        made.gradient(made.initial(), part)
    made.gradient.is_lenient = True
    loss, _ = made.gradient(made.initial(), part)
    summed = nn.functional.cross_entropy(made.gradient.objective.model(x), y, reduction="sum")
    assert loss == pytest.approx(summed.item() / 8)


def test_a_loss_without_reduction_is_refused():
    made = training(replace(losses.task("ignored"), loss=nn.CrossEntropyLoss(reduction="none")))
    with pytest.raises(TaskError, match=r"must be a scalar tensor, got a tensor of shape \(2,\)"):
        made.gradient(made.initial(), batch_of(range(4), 2))


@pytest.mark.integration
def test_a_divided_model_refuses_a_normaliser_that_depends_on_its_outputs():
    task = replace(losses.task("own mean"), loss=lambda output, y: (output - y)[output > 0].abs().mean())
    with pytest.raises(RecipeError, match="depends on the model's outputs"):
        _ = DividedTraining(task, iid, 2, Rand(0)).loss_weights


@pytest.mark.parametrize(
    ("name", "tables", "noted"),
    [
        ("tokens", {}, False),
        ("tokens", {"aggregator": {"name": "median", "f": 1}}, True),
        ("tokens", {"program": {"name": "parameter_server", "steps": 1, "staleness": 2}}, True),
        ("sum", {"program": {"name": "local_sgd", "steps": 1}}, True),
        ("cross_entropy", {"program": {"name": "local_sgd", "steps": 1}}, False),
    ],
)
def test_a_run_says_where_workers_are_weighted_by_their_samples(name, tables, noted):
    task = losses.task(name)
    assert len(describe_loss(build_recipe(task, tables), training(task))) == noted


@pytest.mark.integration
def test_a_model_of_transformers_is_weighted_by_its_shifted_labels():
    transformers = pytest.importorskip("transformers")
    config = transformers.LlamaConfig(
        vocab_size=4, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=2
    )
    data = Data(losses.tensors("all tokens")[1], losses.tensors("tokens")[1])
    made = training(Task(lambda: transformers.LlamaForCausalLM(config), own_loss, data, data))
    assert not made.loss_weights.need_forward
    require_equal_in_parts(made)
