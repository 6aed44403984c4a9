"""Click prediction from hashed features with tables of up to 2**62 rows, of which only the touched ones are held.

The models are those of `clicks`: logistic regression or a factorisation machine. A row of the table holds a feature's
weight and its factors; one additional row, the last, holds the bias as its weight, and no factors.

Sources: McMahan et al., "Ad click prediction: a view from the trenches", KDD 2013; Rendle, "Factorization machines",
ICDM 2010, equation 1 and lemma 3.1; the data: see `readers/click_logs.py`.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path

import torch
from torch import Tensor
from torch.nn import functional

from quorate.core.prng import Rand
from quorate.tasks import Data, TaskProperties
from quorate.tasks.clicks import INITIAL_STD, Model, _LogReader, area_under_curve, log_loss, require_factors, split_rows
from quorate.tasks.data.linear_rows import require_l2
from quorate.tasks.embeddings import SparseTask
from quorate.tasks.embeddings.row_hashing import hashed_normal
from quorate.tasks.readers.hashing import require_bits


@TaskProperties(model_settings={"factors": "factorisation_machine"})
def sparse_clicks(
    *,
    data: Path | None = None,
    file: str = "clicks/criteo-tiny/train.tiny.csv",
    test_file: str | None = None,
    model: Model = "factorisation_machine",
    bits: int = 30,
    factors: int = 8,
    l2: float = 0.003,
) -> SparseTask:
    """Predict whether an advertisement is clicked on; the loss is the log loss.

    Args:
        data: the data folder.
        file: the training rows, inside the data folder, as for `clicks`.
        test_file: the test rows; without it, the last fifth of the rows, the latest ones, is the test set.
        model: `factorisation_machine`, or `logistic_regression`, which has no factors.
        bits: the table has 2**bits rows, from 1 to 62.
        factors: length of a row's factor vector.
        l2: the coefficient of |row|^2 / 2 in the loss, for each row that a batch touches.

    Returns:
        A task with x (n, features + 1), int64, ids of rows, the last of them the bias; y (n,), float32, 0 or 1; outputs
        (n,), log odds.

    Raises:
        RecipeError: if a number is out of range.
        DataError: if a file is missing or invalid, or the training or test rows are all of one class.
    """
    require_l2(l2)
    require_bits(bits)
    require_factors(factors)
    train, test, bias = split_rows(data, file, test_file, bits)
    return SparseTask(
        rows=2**bits + 1,
        width=1 + (factors if model == "factorisation_machine" else 0),
        initial=partial(initial_rows, bits=bits, factors=factors if model == "factorisation_machine" else 0, bias=bias),
        model=log_odds,
        loss=functional.binary_cross_entropy_with_logits,
        train=_with_bias(train, bits),
        test=_with_bias(test, bits),
        metrics={"log_loss": log_loss, "auc": area_under_curve},
        l2=l2,
        _read_rows=_LogReader(bits, adds_bias=True),
    )


def initial_rows(ids: Tensor, rand: Rand, *, bits: int, factors: int, bias: float) -> Tensor:
    """Return the initial values (n, 1 + factors) of table rows: a weight of 0 and small random factors.

    The bias row gets `bias` as its weight, and factors of 0.
    """
    rows = torch.zeros(len(ids), 1 + factors)
    is_bias = ids == 2**bits
    if factors:
        rows[:, 1:] = torch.where(is_bias[:, None], 0.0, INITIAL_STD * hashed_normal(ids, factors, rand))
    rows[is_bias, 0] = bias
    return rows


def log_odds(rows: Tensor, x: Tensor) -> Tensor:
    """Compute a factorisation machine's log odds: the sum of all weights and of all pairwise factor dot products.

    Args:
        rows: (u, 1 + factors), a weight and a factor vector each.
        x: (b, features + 1), positions in `rows`; the last is that of the bias.

    Returns:
        (b,).
    """
    output = functional.embedding(x, rows[:, :1]).sum(dim=(-2, -1))
    if rows.shape[1] == 1:
        return output
    v = functional.embedding(x[:, :-1], rows[:, 1:])
    return output + (v.sum(dim=-2).square() - v.square().sum(dim=-2)).sum(dim=-1) / 2


def _with_bias(part: Data, bits: int) -> Data:
    """Return the data with the bias row's id appended to each sample as a last feature."""
    if part.absent:
        return part
    return Data(torch.cat([part.x, torch.full((len(part), 1), 2**bits)], dim=1), part.y)
