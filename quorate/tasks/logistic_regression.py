"""Logistic regression of two classes: strongly convex for l2 > 0, so that the distance to the optimum is known."""

from __future__ import annotations

from pathlib import Path

from torch import Tensor
from torch.nn import functional

from quorate.tasks import Task, TaskProperties
from quorate.tasks.data.linear_rows import Precision, binary_linear_task


@TaskProperties(has_category_weights=True)
def logistic_regression(
    *,
    data: Path | None = None,
    file: str = "libsvm/a9a",
    test_file: str = "libsvm/a9a.t",
    features: int = 123,
    l2: float = 1e-4,
    samples: int = 2000,
    dtype: Precision = "float64",
) -> Task:
    """Minimise the mean of log(1 + exp(-y w.x)) + l2/2 |w|^2; there is no bias, and w starts at 0.

    Args:
        data: the data folder.
        file: the training samples in LIBSVM's format, inside the folder; `generated` needs no files.
        test_file: the test samples.
        features: number of input features.
        l2: the coefficient of |w|^2 / 2 in the loss.
        samples: number of training samples, if the file is `generated`.
        dtype: floating-point type of the samples and the weights.

    Returns:
        A task with x (n, features), y (n,), -1 or +1, and outputs (n,), w.x.

    Raises:
        RecipeError: if a number is out of range.
        DataError: if a file is missing or invalid.
    """
    return binary_linear_task(logistic_loss, data, file, test_file, features, l2, samples, dtype)


def logistic_loss(output: Tensor, y: Tensor) -> Tensor:
    """Return the mean of log(1 + exp(-y output)), numerically stable for any output.

    Args:
        output: (n,).
        y: (n,), -1 or +1.
    """
    return -functional.logsigmoid(y * output).mean()
