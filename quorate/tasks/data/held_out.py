"""Splits samples into training and test sets, for data that come without a split."""

from __future__ import annotations

import torch
from torch import Tensor

from quorate.core.errors import DataError, RecipeError
from quorate.core.prng import Rand
from quorate.tasks.common.split_options import get_split_options


def split_indices(samples: int, share: float, name: str = "test") -> tuple[Tensor, Tensor]:
    """Return sorted training and test indices of a fixed pseudo-random split, which does not depend on the seed.

    Args:
        share: the fraction of the samples that goes into the test set.
        name: the name of the setting that holds `share`, for error messages.

    Raises:
        RecipeError: if the share is not between 0 and 1.
        DataError: if there are too few samples.
    """
    if share == 0 and get_split_options().only_evaluates:
        return torch.arange(samples), torch.arange(0)
    if not 0 < share < 1:
        raise RecipeError(f"`{name}` must be a fraction between 0 and 1; got {share}", f"{name} = 0.2")
    count = max(1, round(share * samples))
    if samples <= count:
        raise DataError(f"there are {samples} samples, too few to train and to test", "add more samples")
    order, is_test = torch.randperm(samples, generator=Rand(0).fold("test samples").generator()), torch.zeros(samples)
    is_test[order[:count]] = 1
    return (is_test == 0).nonzero()[:, 0], is_test.nonzero()[:, 0]
