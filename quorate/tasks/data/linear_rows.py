"""Samples for the linear models: from two LIBSVM files, or generated if the file is named `generated`.

Generated samples are a mixture of overlapping Gaussians, one per group, with E|x|^2 = 1; they are the same in every
run.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path
from typing import Literal

import torch
from torch import Tensor, nn

from quorate.core.errors import DataError, RecipeError
from quorate.core.prng import Rand
from quorate.tasks import Data, Task
from quorate.tasks.data.stored import make_placeholders
from quorate.tasks.readers import LIMIT, find
from quorate.tasks.readers.libsvm import read_libsvm

GENERATED = "generated"
NOISE = 0.5  # standard deviation of a coordinate around centers of norm 1
Precision = Literal["float32", "float64"]


def load_rows(
    data: Path | None, *, file: str, test_file: str, features: int, samples: int, groups: int, dtype: Precision
) -> tuple[Data, Data]:
    """Return the training and test data of a linear task, read from LIBSVM files or generated.

    Args:
        data: the data folder; may be None if the samples are generated.
        file: the training samples, relative to the folder, or `generated`.
        test_file: the test samples; ignored if they are generated.
        features: number of input features.
        samples: number of training samples to generate; the test set has a quarter as many.
        groups: number of groups of generated samples; the group is the label.
        dtype: floating-point type of the inputs.

    Returns:
        Two data sets with x (n, features) and y (n,), int64.

    Raises:
        RecipeError: if features or samples is too small, or too large for memory.
        DataError: if a file is missing or invalid, or has a label that is not a whole number.
    """
    if features < 1:
        raise RecipeError(f"`features` is the number of columns, at least 1; got {features}", "features = 123 for a9a")
    if file == GENERATED:
        if samples < max(4, groups):
            raise RecipeError(
                f"`samples` is the number of training samples, at least {max(4, groups)}; got {samples}",
                f"samples = {max(4, groups)}",
            )
        if samples * features * 8 > LIMIT:
            raise RecipeError(
                f"{samples} samples of {features} features take more than {LIMIT} bytes", "samples = 2000"
            )
        return (
            _generate_mixture("train", samples, features, groups, _dtype(dtype)),
            _generate_mixture("test", samples // 4, features, groups, _dtype(dtype)),
        )
    placeholders = make_placeholders()
    if placeholders is not None:
        return placeholders
    train, test = find(data, file), find(data, test_file)
    return _read_labelled(train, features, _dtype(dtype)), _read_labelled(test, features, _dtype(dtype))


def require_l2(l2: float) -> None:
    """Validate that the weight decay `l2` is finite and not negative.

    Raises:
        RecipeError: if l2 is negative or not finite.
    """
    if not 0 <= l2 < math.inf:
        raise RecipeError(f"`l2` is the weight of |parameters|^2 / 2, at least 0; got {l2}", "l2 = 0.0")


def signed_labels(data: Data, file: str) -> Data:
    """Map the labels 0 and 1, or -1 and +1, to -1 and +1.

    Args:
        data: samples with integer labels.
        file: name of the data's file, for the error message.

    Raises:
        DataError: if there are other labels.
    """
    if data.absent:
        return data
    labels = set(data.y.unique().tolist())
    if not (labels <= {-1, 1} or labels <= {0, 1}):
        listed = ", ".join(str(label) for label in sorted(labels)[:8])
        raise DataError(
            f"`{file}` must have the labels -1 and 1, or 0 and 1, but has {listed}", "use two of its classes"
        )
    return Data(data.x, torch.where(data.y > 0, 1, -1))


def linear_model(features: int, dtype: Precision) -> nn.Module:
    """Return a linear model (n, features) -> (n,), x -> w.x, with w = 0."""
    layer = nn.Linear(features, 1, bias=False, dtype=_dtype(dtype))
    nn.init.zeros_(layer.weight)
    return nn.Sequential(layer, nn.Flatten(0))


def sign_accuracy(output: Tensor, y: Tensor) -> float:
    """Return the fraction of samples whose output has the sign of the label, in [0, 1]; an output of 0 counts as +1.

    Args:
        output: (n,).
        y: (n,), -1 or +1.
    """
    return float(((output >= 0) == (y > 0)).double().mean())


def _dtype(name: Precision) -> torch.dtype:
    return torch.float32 if name == "float32" else torch.float64


def _generate_mixture(purpose: str, n: int, features: int, groups: int, dtype: torch.dtype) -> Data:
    """Generate n fixed samples of a Gaussian mixture, labelled by group; `purpose` selects the random stream."""
    rand = Rand(0).fold("generated", features, groups)
    centers = torch.randn(groups, features, generator=rand.fold("centres").generator(), dtype=torch.float64)
    centers /= centers.norm(dim=1, keepdim=True)
    generator = rand.fold(purpose).generator()
    y = torch.arange(n)[torch.randperm(n, generator=generator)] % groups
    noise = NOISE * torch.randn(n, features, generator=generator, dtype=torch.float64)
    return Data(((centers[y] + noise) / math.sqrt(1 + NOISE**2 * features)).to(dtype), y)


def _read_labelled(path: Path, features: int, dtype: torch.dtype) -> Data:
    """Read a LIBSVM file as `Data`; raise `DataError` if a label is not an integer."""
    x, y = read_libsvm(path, features, dtype)
    labels = y.long()
    if not torch.equal(labels.double(), y):
        at = int((labels != y).nonzero()[0])
        raise DataError(
            f"`{path}`: label {y[at]:g} of sample {at} is not a whole number", "use a classification data set"
        )
    return Data(x, labels)


def binary_linear_task(
    loss: Callable[[Tensor, Tensor], Tensor],
    data: Path | None,
    file: str,
    test_file: str,
    features: int,
    l2: float,
    samples: int,
    dtype: Precision,
) -> Task:
    """Return a binary classification task for a linear model with the given loss; see `load_rows`.

    The labels are -1 and +1.
    """
    require_l2(l2)
    train, test = load_rows(
        data, file=file, test_file=test_file, features=features, samples=samples, groups=2, dtype=dtype
    )
    return Task(
        model=lambda: linear_model(features, dtype),
        loss=loss,
        train=signed_labels(train, file),
        test=signed_labels(test, test_file),
        metrics={"accuracy": sign_accuracy},
        l2=l2,
    )
