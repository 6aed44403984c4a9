"""Click prediction on your own files, which may be larger than memory: each worker streams its part of the rows.

The files are Criteo's TSV without a header, or CSV and TSV with one, and may be gzipped. Each cell is hashed, with the
name of its column, to a row of the table of `sparse_clicks`; numbers are binned first, and a missing value is a feature
of its own. Rows are used in the order of the files. In the first epoch, `train_loss` is therefore the progressive log
loss: each batch is predicted before the model learns from it.

Sources: McMahan et al., "Ad click prediction: a view from the trenches", KDD 2013, sections 2 and 5.1 (progressive
validation); Weinberger et al., "Feature hashing for large scale multitask learning", ICML 2009, section 2.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from quorate.core.errors import DataError, MissingFile, RecipeError
from quorate.core.registry import ADDED
from quorate.tasks import TaskProperties
from quorate.tasks.clicks import TEST_SHARE, Model, area_under_curve, log_loss, require_factors
from quorate.tasks.data import Data
from quorate.tasks.data.absent import AbsentData, require_wanted
from quorate.tasks.data.linear_rows import require_l2
from quorate.tasks.data_gate import get_gate
from quorate.tasks.embeddings import SparseTask
from quorate.tasks.readers.hashing import require_bits
from quorate.tasks.sparse_clicks import initial_rows
from quorate.tasks.streaming.columns import Schema, complete_schema, read_layout
from quorate.tasks.streaming.first_rows import (
    describe_hashed_numbers,
    describe_label_shift,
    find_scales,
    require_mixed_labels,
    require_mixed_users,
)
from quorate.tasks.streaming.parsing import BlockParser
from quorate.tasks.streaming.prediction import StreamReader
from quorate.tasks.streaming.stream import ClickStream

_FIRST_ROWS = 10_000  # whose share of clicks gives the initial bias


@TaskProperties(streams_clicks=True, model_settings={"factors": "factorisation_machine"})
def streamed_clicks(
    *,
    file: str | Sequence[str],
    data: Path | None = None,
    test_file: str | Sequence[str] = (),
    test_rows: int = 100_000,
    label: str = "",
    numbers: Sequence[str] = (),
    categories: Sequence[str] = (),
    ignore: Sequence[str] = (),
    columns: Sequence[str] = (),
    model: Model = "logistic_regression",
    bits: int = 24,
    factors: int = 8,
    l2: float = 0.0,
    scales: Annotated[dict[str, list[float]] | None, ADDED] = None,
) -> SparseTask:
    """Predict whether a row of a click log is a click; the loss is the log loss.

    Args:
        file: The training rows, below the data folder: a file, several files, or a pattern such as "day_*.gz".
        data: The data folder.
        test_file: The test rows, in the same forms; (): the last rows of `file` are held out, at most a fifth.
        test_rows: The largest number of test rows, which are held in memory; `quorate predict` evaluates any number.
        label: The column with 1 for a click, and 0 or -1 for none; "": the one named `label`, `click`, `clicked` or
            `is_click`.
        numbers: The columns whose values are binned, in steps of 1/8 from -2 to 2, and by the squared logarithm beyond;
            (): Criteo's `I1` to `I13`, unless `categories` are given.
        categories: The columns whose values are hashed as they are written, except that `12.0` is `12`. An empty cell
            is a category, too. (): all others except `id`.
        ignore: The columns that are not used as features.
        columns: The names of all columns of files without a header; (): Criteo's `label`, `I1` to `I13`, `C1` to `C26`.
        model: `logistic_regression`, or `factorisation_machine`, which has factors, too.
        bits: The table has 2**bits rows, with bits from 1 to 62.
        factors: The length of a row's factor vector.
        l2: The coefficient of |row|^2 / 2 in the loss, for each row that a batch touches.
        scales: The center and the scale by which some of `numbers` are standardised before they are binned, such as
            {rate = [0.02, 0.005]}; None: derived for columns whose first rows fill too few bins, and stored with the
            run.

    Returns:
        A task with x (n, features + 1), int64, ids of rows, the last of them the bias; y (n,), float32, 0 or 1; outputs
        (n,), log odds.

    Raises:
        RecipeError: If a number is out of range.
        DataError: If a file is missing or not valid, or the test rows are all of one class.
    """
    if get_gate() is not None:
        raise RecipeError(
            "`streamed_clicks` is not for federations, and can't follow a site's rules on data",
            'name = "clicks" in [task]',
        )
    require_l2(l2)
    require_bits(bits)
    require_factors(factors)
    if test_rows < 2:
        raise RecipeError(f"`test_rows` must be at least 2; got {test_rows}", "test_rows = 100000")
    schema = Schema(label, tuple(numbers), tuple(categories), tuple(columns))
    schema = _add_scales(schema, scales or {})
    try:
        require_wanted()
    except MissingFile as error:
        fields = len(numbers) + len(categories) + 1
        placeholders = AbsentData(torch.zeros(0, fields, dtype=torch.int64), torch.zeros(0), error)
        # Every batch touches the bias, so that a trained model does not use its initial value.
        logs = _Logs(schema, placeholders, placeholders, 0.5, [])
    else:
        logs = _open_logs(data, file, test_file, test_rows, schema, ignore, bits, scales is None)
    schema, train, test, rate, notes = logs
    factors = factors if model == "factorisation_machine" else 0
    settled: dict[str, object] = {
        "label": schema.label,
        "numbers": list(schema.numbers),
        "categories": list(schema.categories),
    }
    if schema.scales:
        settled["scales"] = {name: [center, scale] for name, center, scale in schema.scales}
    return SparseTask(
        rows=2**bits + 1,
        width=1 + factors,
        initial=partial(initial_rows, bits=bits, factors=factors, bias=math.log(rate / (1 - rate))),
        model=compute_log_odds,
        loss=functional.binary_cross_entropy_with_logits,
        train=train,
        test=test,
        metrics={"log_loss": log_loss, "auc": area_under_curve},
        l2=l2,
        settled=settled,
        notes=notes,
        _read_rows=StreamReader(schema, bits),
    )


def _add_scales(schema: Schema, scales: dict[str, list[float]]) -> Schema:
    """Return the schema with the setting `scales`; raise `RecipeError` if that is not valid."""
    for name, pair in scales.items():
        if len(pair) != 2 or not all(map(math.isfinite, pair)) or pair[1] <= 0:
            problem = f"`scales` needs a center and a positive scale for `{name}`; got {pair}"
            raise RecipeError(problem, "scales = {rate = [0.02, 0.005]}")
    return replace(schema, scales=tuple((name, center, scale) for name, (center, scale) in scales.items()))


class _Logs(NamedTuple):
    """The completed schema, the data, the share of clicks in the first rows, and notes."""

    schema: Schema
    train: Data | ClickStream
    test: Data
    rate: float
    notes: list[str]


def _open_logs(
    data: Path | None,
    file: str | Sequence[str],
    test_file: str | Sequence[str],
    test_rows: int,
    given: Schema,
    ignore: Sequence[str],
    bits: int,
    derives_scales: bool,
) -> _Logs:
    """Open the training files, and read the test rows."""
    paths, test_paths = _find_files(data, file), _find_files(data, test_file)
    if not paths:
        raise RecipeError("`file` names no file", 'file = "clicks.tsv"')
    resolved = [path.resolve() for path in (*paths, *test_paths)]
    if twice := [path for path in (*paths, *test_paths) if resolved.count(path.resolve()) > 1]:
        raise DataError(f"`{twice[0]}` occurs twice in `file` and `test_file`", "name each file once")
    schema, unused = complete_schema(given, read_layout(paths[0], given), ignore)
    if derives_scales and not schema.before_0_10:
        schema = _add_scales(schema, find_scales(read_layout(paths[0], schema), schema))
    parsers = [BlockParser(read_layout(path, schema), schema, bits) for path in (*paths, *test_paths)]
    train = ClickStream(parsers[: len(paths)])
    if test_paths:
        tests = ClickStream(parsers[len(paths) :])
        test = tests.load(0, min(test_rows, len(tests)))
        first_of = f"first {len(test):,} of the " if len(test) < len(tests) else ""
        tested = f"the {first_of}{len(tests):,} rows of `test_file`"
    else:
        kept = len(train) - min(test_rows, math.ceil(TEST_SHARE * len(train)))
        train, test = train.head(kept), train.load(kept, len(train))
        tested = f"the last {len(test):,} rows, which are held out"
    if not 0 < (clicked := int(test.y.sum())) < len(test):
        raise DataError(
            f"{'all' if clicked else 'none'} of the test rows are clicks, but both classes are needed ({tested})",
            "shuffle the rows if they are sorted by their label, or use more `test_rows`",
        )
    first = train.load(0, min(_FIRST_ROWS, len(train))).y
    rate = (float(first.sum()) + 0.5) / (len(first) + 1)
    end = min(_FIRST_ROWS, math.ceil(len(train) / 4))
    if not schema.before_0_10:
        require_mixed_labels(first[:end], train.load(len(train) - end, len(train)).y)
        require_mixed_users(parsers[0].layout, schema)
    notes = [
        f"{len(train):,} training rows are streamed in the order of the files; the test data are {tested}",
        f"label: {schema.label}; binned numbers: {_join_names(schema.numbers)}; categories:"
        f" {_join_names(schema.categories)}",
        *([f"columns that are not used: {_join_names(unused)}"] if unused else []),
        *(
            f"{each.layout.path.name}: left out {each.layout.titles} lines above the table"
            for each in parsers
            if each.layout.titles
        ),
        *describe_label_shift(first[:end], test.y),
        *describe_hashed_numbers(parsers[0].layout, schema),
    ]
    return _Logs(schema, train, test, rate, notes)


def compute_log_odds(rows: Tensor, x: Tensor) -> Tensor:
    """Return `quorate.tasks.sparse_clicks.log_odds` by `index_select`, whose gradient is faster for large batches."""
    output = rows[:, 0].index_select(0, x.reshape(-1)).view(x.shape).sum(dim=1)
    if rows.shape[1] == 1:
        return output
    v = rows[:, 1:].index_select(0, x[:, :-1].reshape(-1)).view(len(x), x.shape[1] - 1, -1)
    return output + (v.sum(dim=1).square() - v.square().sum(dim=1)).sum(dim=1) / 2


def _find_files(data: Path | None, names: str | Sequence[str]) -> list[Path]:
    """Return the files of names and patterns; among the matches of a pattern, `day_2` comes before `day_10`."""
    from quorate.tasks.columns.tables import find_files

    def natural_sort_key(path: Path) -> list[str | int]:
        return [int(part) if place % 2 else part for place, part in enumerate(re.split(r"(\d+)", str(path)))]

    listed = [names] if isinstance(names, str) else names
    return [path for name in listed for path in sorted(find_files(data, name), key=natural_sort_key)]


def _join_names(names: Sequence[str]) -> str:
    """Join names with commas; return "none" if there are no names."""
    return ", ".join(names) or "none"
