"""Activation checkpointing, against the same training without it."""

from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import nn
from torch.autograd.graph import saved_tensors_hooks

import quorate
from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.core.settings import TrainingSettings
from quorate.tasks import Data, Task
from quorate.tasks.language.model import Gpt
from quorate.tasks.partitions.iid import iid
from quorate.training.activation_checkpointing import ActivationCheckpoints
from quorate.training.training import Training
from tests.tasks.language.models import tiny

pytestmark = pytest.mark.integration  # `torch.utils.checkpoint` imports the compiler

TOKENS = torch.arange(2, 38).view(4, 9)
ROWS = torch.linspace(-1, 1, 32).view(8, 4)


class Noisy(nn.Module):
    def __init__(self):
        super().__init__()
        self.generator = torch.Generator()

    def forward(self, x):
        return x * torch.rand(x.shape, generator=self.generator)


def build_blocks(middle):
    return nn.Sequential(*(nn.Sequential(nn.Linear(4, 4), middle(), nn.Tanh()) for _ in range(2)))


def prepare(model, x, chosen, loss=lambda output, y: output.square().mean(), **settings):
    data = Data(x, torch.zeros(len(x)))
    settings = TrainingSettings(checkpoint_activations=chosen, **settings)
    return Training(replace(Task(model, loss, data, data), training=settings), iid, 1, Rand(0))


def differentiate(training):
    """Return the loss and the gradient of a step, and the bytes that its forward pass has kept."""
    saved, batch = [], training.batch(0, 0, 4)
    training.gradient(training.initial(), batch)
    with saved_tensors_hooks(lambda each: saved.append(each.nbytes) or each, lambda each: each):
        return *training.gradient(training.initial(), batch), sum(saved)


def require_same_gradient(make, rounding=0.0):
    (loss, gradient, saved), (plain_loss, plain, plain_saved) = differentiate(make(True)), differentiate(make(False))
    assert loss == plain_loss
    torch.testing.assert_close(gradient, plain, rtol=0, atol=rounding)
    assert saved < 0.7 * plain_saved


@pytest.mark.parametrize("settings", [{}, {"accumulate": 2}, {"precision": "bfloat16"}])
def test_a_gpt_with_dropout_has_the_same_gradient_and_keeps_less(settings):
    require_same_gradient(partial(prepare, partial(Gpt, 4, 32, 2, 8, 0.3), TOKENS, **settings))


def test_a_model_of_transformers_with_dropout_and_a_cache_has_the_same_gradient(tmp_path):
    folder = tiny(tmp_path)
    import transformers

    def build():
        return transformers.AutoModelForCausalLM.from_pretrained(folder).train()

    make = partial(prepare, build, TOKENS, loss=lambda output, y: output.logits.square().mean())
    require_same_gradient(make, 1e-8)  # the cache would have made keys and values contiguous


@pytest.mark.parametrize(
    ("chosen", "names"),
    [
        (True, ["attention.0", "feed_forward.0"]),
        (["attention"], ["attention.0"]),
        (["feed_forward.*"], ["feed_forward.0"]),
        (["Attention", "norm"], ["attention.0", "norm"]),
    ],
)
def test_modules_are_chosen_by_name_pattern_or_class(chosen, names):
    assert list(ActivationCheckpoints(Gpt(1, 4, 1, 8, 0.0), chosen).modules) == names


@pytest.mark.parametrize(
    ("model", "chosen", "problem"),
    [
        (partial(build_blocks, partial(nn.BatchNorm1d, 4)), True, "`0.1.running_mean` would be updated twice"),
        (partial(build_blocks, Noisy), True, "two different outputs"),
        (partial(build_blocks, nn.ReLU), ["Linaer"], "`Linaer` is not a module or class"),
        (partial(nn.Linear, 4, 4), True, "finds no blocks"),
    ],
)
def test_invalid_checkpointing_settings_are_refused(model, chosen, problem):
    with pytest.raises(RecipeError, match=problem):
        differentiate(prepare(model, ROWS, chosen))


@pytest.mark.parametrize(
    "tables",
    [
        {"program": {"name": "federated", "rounds": 1, "batch": 2}, "privacy": {"example_clip_norm": 1.0}},
        {"program": {"name": "pipeline", "steps": 1, "batch": 2, "micro_batches": 2}},
    ],
)
def test_dp_sgd_and_divided_models_are_refused(tmp_path, tables):
    (tmp_path / "a.txt").write_text("abcdefgh" * 20)
    task = {"name": "language_model", "file": "a.txt", "length": 8, "layers": 1, "width": 4, "heads": 1}
    recipe = {"workers": 2, "task": task, "optimizer": {"name": "sgd", "lr": 0.1}, **tables}
    with pytest.raises(RecipeError, match=r"checkpoint.activations"):
        quorate.run(recipe | {"training": {"checkpoint_activations": True}}, data=tmp_path, out=tmp_path / "run")


def test_the_default_is_not_written_so_that_stored_recipes_keep_their_hashes():
    assert set(TrainingSettings().model_dump()) == {"accumulate", "precision", "loss_scale", "objective"}
