"""Refuses data and models on which DP-SGD would protect an example less than the accountant says."""

from __future__ import annotations

import torch

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.settings import PrivacySettings
from quorate.privacy.differential.example_level import PrivateGradient, check_model
from quorate.privacy.differential.randomness import system_randomness
from quorate.tasks.data.repeats import has_repeats
from quorate.training.gradient import Batch, TaskError, describe_exception
from quorate.training.training import Training

_ONCE = "DP-SGD protects an example only if it appears at most once in a step"
_INSTEAD = "to let rare classes count more, multiply the loss of their examples by a factor"


def check_examples(training: Training, settings: PrivacySettings, batch: int | str) -> None:
    """Reject a setup in which one example could change a step by more than `example_clip_norm`.

    Args:
        batch: The number of samples of a local step, or "full".

    Raises:
        RecipeError: if the model or data allow that; the hint says what to change.
    """
    if settings.example_clip_norm is None:
        return
    check_model(training.gradient.objective.model)
    if training.gradient.checkpoints is not None:
        raise RecipeError(
            "`example_clip_norm` takes each example's gradient by `torch.vmap`, which can't checkpoint activations",
            "leave out `checkpoint_activations` in [training]: DP-SGD takes few examples at once where they are large",
        )
    if not settings.example_noise_multiplier:
        return
    if training.layout.buffers:
        name = training.layout.places[-1][0].removeprefix("model.")
        raise RecipeError(
            f"the model computes its buffer `{name}` from the examples, but DP-SGD clips and hides only gradients",
            "use layers without running statistics, such as torch.nn.GroupNorm; or `track_running_stats=False`",
        )
    if not training.task.train.absent:
        _require_unique_examples(training, batch)


def try_private_step(training: Training, settings: PrivacySettings) -> None:
    """Compute and discard one example's clipped gradient, so that errors show before any privacy budget is spent.

    Raises:
        QuorateError: as a step of DP-SGD would.
    """
    if settings.example_clip_norm is None or training.task.train.absent:
        return
    private = PrivateGradient(training.gradient, settings.example_clip_norm, 0.0, 1, system_randomness())
    (marked,) = private.prepend_placeholder([torch.zeros(1, dtype=torch.int64)])
    with training.gradient.isolate(training.initial(), training.rand.seed):
        try:
            private(training.initial(), Batch(marked, len(marked), ("trial",), training.rand))
        except QuorateError:
            raise
        except Exception as error:
            raise TaskError(
                f"DP-SGD can't compute the gradient of one example: {describe_exception(error)}",
                "a model that takes single examples, and changes no buffer in `forward`",
            ) from error


def _require_unique_examples(training: Training, batch: int | str) -> None:
    """Reject training data in which an example can appear more than once in a step."""
    data = training.task.train
    if data.sampling_weights is not None and batch != "full":
        raise RecipeError(
            f"{_ONCE}, but the training data have a WeightedRandomSampler, or `sampling_weights`, which draws some"
            " examples many times",
            f"leave it out; {_INSTEAD}",
        )
    if has_repeats(data, torch.cat(list(training.shards))):
        raise RecipeError(
            f"{_ONCE}, but the training data hold some examples several times: a sampler's indices, a Subset, a"
            " ConcatDataset, a list or the partition repeats them",
            f"give each example once; {_INSTEAD}",
        )
