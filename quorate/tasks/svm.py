"""The linear support vector machine of two classes, with the hinge loss or its square.

Source: Wang, Tuor, Salonidis, Leung, Makaya, He and Chan, "When edge meets learning: adaptive control for
resource-constrained distributed machine learning", INFOCOM 2018, table I ("squared-SVM").
"""

from __future__ import annotations

from pathlib import Path

from torch import Tensor

from quorate.tasks import Task, TaskProperties
from quorate.tasks.data.linear_rows import Precision, binary_linear_task


@TaskProperties(has_category_weights=True)
def svm(
    *,
    data: Path | None = None,
    file: str = "libsvm/a9a",
    test_file: str = "libsvm/a9a.t",
    features: int = 123,
    l2: float = 1e-4,
    squared: bool = True,
    samples: int = 2000,
    dtype: Precision = "float64",
) -> Task:
    """Minimise the mean hinge loss + l2/2 |w|^2; there is no bias, and w starts at 0.

    Args:
        data: the data folder.
        file: the training samples in LIBSVM's format, inside the folder; `generated` needs no files.
        test_file: the test samples.
        features: number of input features.
        l2: the coefficient of |w|^2 / 2 in the loss.
        squared: whether to use 1/2 max(0, 1 - y w.x)^2, which is smooth, instead of max(0, 1 - y w.x).
        samples: number of training samples, if the file is `generated`.
        dtype: floating-point type of the samples and the weights.

    Returns:
        A task with x (n, features), y (n,), -1 or +1, and outputs (n,), w.x.

    Raises:
        RecipeError: if a number is out of range.
        DataError: if a file is missing or invalid.
    """
    loss = squared_hinge_loss if squared else hinge_loss
    return binary_linear_task(loss, data, file, test_file, features, l2, samples, dtype)


def hinge_loss(output: Tensor, y: Tensor) -> Tensor:
    """Return the mean of max(0, 1 - y output).

    Args:
        output: (n,).
        y: (n,), -1 or +1.
    """
    return (1 - y * output).clamp_min(0).mean()


def squared_hinge_loss(output: Tensor, y: Tensor) -> Tensor:
    """Return the mean of max(0, 1 - y output)^2 / 2.

    Args:
        output: (n,).
        y: (n,), -1 or +1.
    """
    return (1 - y * output).clamp_min(0).square().mean() / 2
