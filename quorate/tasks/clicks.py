"""Click prediction from hashed features: logistic regression or a factorisation machine, with dense tables.

Clicks are rare (below 1 % in iPinYou): evaluate by log loss and AUC, never by accuracy.

Source: Rendle, "Factorization machines", ICDM 2010, equation 1 and lemma 3.1; the data: see `readers/click_logs.py`.
"""

from __future__ import annotations

import math
from bisect import bisect
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import torch
from torch import Tensor, nn
from torch.nn import functional

from quorate.core.auc import compute_exact_auc
from quorate.core.errors import DataError, RecipeError
from quorate.tasks import Data, Task, TaskProperties
from quorate.tasks.data.linear_rows import require_l2
from quorate.tasks.data.new_rows import NewRows
from quorate.tasks.data.preprocessing import Preprocessing
from quorate.tasks.data.stored import make_placeholders
from quorate.tasks.readers import LIMIT, find
from quorate.tasks.readers.click_logs import HEADER, read_criteo, read_one_hot
from quorate.tasks.readers.hashing import require_bits
from quorate.tasks.readers.lines import read_lines
from quorate.tasks.readers.tables import read_table

Model = Literal["logistic_regression", "factorisation_machine"]
_CSV = (".csv", ".csv.gz")
TEST_SHARE = 0.2  # share of the rows, the last ones, if there is no test file
INITIAL_STD = 0.01  # of the factors
MAX_DENSE_BITS = 22  # of a dense table, which is held and sent whole


class FactorizationMachine(nn.Module):
    """Predicts the log odds of a click, (n, fields) -> (n,).

    The output is a bias, plus a weight per feature, plus, with factors, all pairwise dot products of the factor
    vectors.
    """

    def __init__(self, bits: int, factors: int, bias: float) -> None:
        """Create embedding tables of `2**bits` rows; with `factors=0`, the model is a logistic regression."""
        super().__init__()
        self.bias = nn.Parameter(torch.tensor(bias))
        self.weight = nn.Embedding(2**bits, 1)
        nn.init.zeros_(self.weight.weight)
        self.factors = nn.Embedding(2**bits, factors) if factors else None
        if self.factors is not None:
            nn.init.normal_(self.factors.weight, std=INITIAL_STD)

    def forward(self, x: Tensor) -> Tensor:
        """Return the log odds (n,) of a click from the hashed feature indices (n, fields)."""
        output: Tensor = self.bias + self.weight(x).sum(dim=(-2, -1))
        if self.factors is None:
            return output
        v: Tensor = self.factors(x)
        return output + (v.sum(dim=-2).square() - v.square().sum(dim=-2)).sum(dim=-1) / 2


FactorisationMachine = FactorizationMachine  # as models that version 0.1 has pickled name it


@TaskProperties(
    sample="one row of the log, not a user",
    has_category_weights=True,
    model_settings={"factors": "factorisation_machine"},
)
def clicks(
    *,
    data: Path | None = None,
    file: str = "clicks/criteo-tiny/train.tiny.csv",
    test_file: str | None = None,
    model: Model = "factorisation_machine",
    bits: int = 14,
    factors: int = 8,
    l2: float = 0.003,
) -> Task:
    """Predict whether an advertisement is clicked on; the loss is the log loss.

    The bias starts at the log odds of the training labels; with rare clicks, most steps would otherwise only adjust it.

    Args:
        data: the data folder.
        file: the training rows, inside the data folder.
        test_file: the test rows; without it, the last fifth of the rows, the latest ones, is the test set.
        model: `factorisation_machine`, or `logistic_regression`, which has no factors.
        bits: the embedding tables have 2**bits rows; at most 22, since dense tables are sent whole.
        factors: length of a row's factor vector.
        l2: weight decay: the coefficient of |parameters|^2 / 2 in the loss.

    Returns:
        A task with x (n, fields), int64, rows of the tables; y (n,), float32, 0 or 1; outputs (n,), log odds.

    Raises:
        RecipeError: if a number is out of range.
        DataError: if a file is missing or invalid, or the training or test rows are all of one class.
    """
    require_l2(l2)
    require_bits(bits, MAX_DENSE_BITS)
    require_factors(factors)
    width = factors if model == "factorisation_machine" else 0
    if 2**bits * (width + 1) * 4 > LIMIT:
        raise RecipeError(f"2**{bits} rows of {width + 1} values take more than {LIMIT} bytes", "factors = 8")
    train, test, bias = split_rows(data, file, test_file, bits)
    return Task(
        model=lambda: FactorizationMachine(bits, width, bias),
        loss=functional.binary_cross_entropy_with_logits,
        train=train,
        test=test,
        metrics={"log_loss": log_loss, "auc": area_under_curve},
        l2=l2,
        read_rows=_LogReader(bits),
    )


@dataclass(frozen=True)
class _LogReader(Preprocessing):
    """Reads new rows in the format of the training data.

    Args:
        adds_bias: Whether each row ends with the id of the bias.
    """

    bits: int
    adds_bias: bool = False
    rows_suffix = ".csv"

    def __call__(self, path: Path) -> NewRows:
        rows = read_rows(path.parent, path.name, self.bits)
        x = rows.x
        if self.adds_bias:
            x = torch.cat([x, torch.full((len(x), 1), 2**self.bits)], dim=1)
        return self.describe_outputs(_align_with_lines(NewRows(x, rows.y), path))

    def describe_inputs(self) -> list[str]:
        return [f"The features of a click log, hashed to {self.bits} bits."]

    def describe_outputs(self, rows: NewRows) -> NewRows:
        return rows._replace(logits=True)


def _align_with_lines(rows: NewRows, path: Path) -> NewRows:
    """Add line numbers if the reader has skipped lines among the rows. A row of empty cells gets no prediction."""
    from quorate.tasks.columns.new_rows import LINE  # whose package needs polars

    filled = []
    blank = []
    for number, text in read_lines(path):
        if text.strip(',;\t| "'):
            filled.append(number)
        elif text.strip(" "):
            blank.append(number)
    lines = filled
    if path.name.endswith(_CSV):
        lines = [number for number, _ in read_table(path, HEADER, header=",".join(HEADER))]
    header = max((each for each in filled if each < lines[0]), default=0)
    blank = [each for each in blank if each > header]
    if not blank and lines[-1] == header + len(lines):
        return rows
    unread = [(bisect(lines, number) + count, str(number)) for count, number in enumerate(blank)]
    notes = [f"{len(blank):,} rows have no values, so their predictions are empty"] if blank else []
    return rows._replace(key=LINE, keys=list(map(str, lines)), unread=unread, notes=notes)


def require_factors(factors: int) -> None:
    """Validate that the length of the factor vectors is at least 1.

    Raises:
        RecipeError: if factors is less than 1.
    """
    if factors < 1:
        raise RecipeError(
            f"`factors` is the length of a row's factor vector, at least 1; got {factors}",
            'factors = 8, or model = "logistic_regression"',
        )


def split_rows(data: Path | None, file: str, test_file: str | None, bits: int) -> tuple[Data, Data, float]:
    """Load the training and test rows, and return them with the log odds of a click in training; see `clicks`.

    Raises:
        DataError: if a file is missing or invalid, or the training or test rows are all of one class.
    """
    placeholders = make_placeholders()
    if placeholders is not None:
        return *placeholders, 0.0
    train = read_rows(data, file, bits)
    if test_file is None:
        n = len(train) - round(TEST_SHARE * len(train))
        train, test = Data(train.x[:n], train.y[:n]), Data(train.x[n:], train.y[n:])
    else:
        test = read_rows(data, test_file, bits)
    if train.x.shape[1] != test.x.shape[1]:
        raise DataError(
            f"`{file}` has {train.x.shape[1]} features per row, but `{test_file}` has {test.x.shape[1]}",
            "use two files of the same data set",
        )
    for part, name, where in ((train, "training", file), (test, "test", test_file or file)):
        clicked = int(part.y.sum())
        if not 0 < clicked < len(part):
            raise DataError(
                f"`{where}`: {clicked} of the {len(part)} {name} rows are clicks, but both classes are needed",
                "use more rows",
            )
    rate = float(train.y.double().mean())
    return train, test, math.log(rate / (1 - rate))


def read_rows(data: Path | None, file: str, bits: int) -> Data:
    """Read a click log, with features hashed to embedding row indices; memory does not depend on the table's size.

    Args:
        data: the data folder.
        file: path relative to the data folder: Criteo's CSV if the name ends in `.csv` or `.csv.gz`, else one-hot rows
            `label index:1 ...`; both may be gzipped, `.gz`.
        bits: the table has 2**bits rows, with bits from 1 to 62.

    Returns:
        x (n, fields), int64, at least 0 and below 2**bits; y (n,), float32, 1 for a click and 0 for none.

    Raises:
        RecipeError: if bits is out of range.
        DataError: if the file is missing or invalid.
    """
    require_bits(bits)
    path = find(data, file)
    read = read_criteo if path.name.endswith(_CSV) else read_one_hot
    return Data(*read(path, bits))


def log_loss(output: Tensor, y: Tensor) -> float:
    """Return the mean negative log likelihood of the labels, in nats, at least 0.

    Args:
        output: (n,), log odds.
        y: (n,), 0 or 1.
    """
    return float(functional.binary_cross_entropy_with_logits(output.double(), y.double()))


def area_under_curve(output: Tensor, y: Tensor) -> float:
    """Return the AUC: the probability that a random click is ranked above a random non-click; ties count half.

    Args:
        output: (n,), finite.
        y: (n,), 0 or 1, both classes present.
    """
    return compute_exact_auc(output.flatten(), y.flatten() == 1)
