"""Predict a column of your own table: a CSV file, a workbook or Parquet, as people and programs save them.

Columns are read as what they hold: numbers, dates and categories. Keys, free texts and columns of a single value are
left out. `quorate data FILE` shows how, and writes `site.toml`, for what the cells alone can't make clear.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import polars as pl
import torch
from torch import Tensor, nn
from torch.nn import functional

from quorate.core.errors import DataError, MissingFile, RecipeError
from quorate.tasks import Data, Task
from quorate.tasks.columns import ByName, measures
from quorate.tasks.columns.encoding import (
    HOLDS,
    Feature,
    build_classes,
    holds_quantities,
    input_of,
    inputs,
    list_assumptions,
    list_surprises,
    target_of,
    targets,
)
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.settings import Kind
from quorate.tasks.columns.tables import Rows, read_rows
from quorate.tasks.data.absent import absent, require_wanted
from quorate.tasks.data.held_out import divided
from quorate.tasks.data.new_rows import NewRows, own_keys
from quorate.tasks.models import own_model
from quorate.tasks.readers.old_reading import is_old_reading, use_old_reading

WEIGHT_DECAY = 5.0
"""In a sum over all rows: few rows make a simple model, and many a flexible one."""
_YEAR_200 = -646_479  # days since 1970


def table(
    *,
    file: str | Sequence[str],
    target: str,
    recipe_folder: Path,
    data: Path | None = None,
    test_file: str | Sequence[str] = (),
    test: float = 0.2,
    owner: str = "",
    model: str = "mlp",
    hidden: int = 64,
    l2: float | None = None,
    sheet: str = "",
    encoding: str = "",
    site: str = "site.toml",
    categories: dict[str, list[str]] | None = None,
    features: Sequence[Mapping[str, Any]] = (),
) -> Task:
    """Predict a column of a table from the others.

    Args:
        file: below the data folder: `.csv`, `.tsv`, `.xlsx`, `.xls`, `.ods` or `.parquet`; several files with the same
            columns, or a pattern such as "*.csv".
        target: the column to predict: categories, or numbers.
        recipe_folder: where a model of your own is looked for.
        test_file: with the rows for the test; (): they are taken from `file`.
        test: the share of rows for the test, if they have no file.
        owner: the column that names each row's owner, for `[partition] name = "natural"`; "": each file is one owner's.
        model: "mlp", with a hidden layer; "linear"; or your own function: "net.py:Net" is called with the numbers of
            inputs and outputs.
        hidden: units of the hidden layer.
        l2: weight decay: adds l2/2 * |parameters|^2 to the loss; None: `WEIGHT_DECAY` divided by the number of rows.
        sheet: of a workbook; "": the largest visible one.
        encoding: of a file of text, such as "cp1250"; "": it is found.
        site: the file, beside the table or in a folder above it, in which its owner describes columns.
        categories: those of some columns, by name, if they are known: with differential privacy, the names of rare ones
            leave no site of a federation. None: the data have them.
        features: how columns become inputs and, the last one, the target; (): decided by the data, and stored with the
            run.

    Returns:
        A task with x (n, inputs), float32, and y (n,): int64 classes, or float32 numbers.

    Raises:
        RecipeError: if a setting is out of range.
        DataError: if a file can't be read, a cell can mean two things, or there is no such column.
    """
    chosen, notes = tuple(map(Feature.model_validate, features)), list[str]()
    old_reading = _needs_old_reading(chosen)
    reading = partial(use_old_reading, old_reading)
    try:
        require_wanted()
        with reading():
            rows = read_rows(data, file, sheet, encoding, site)
    except MissingFile as error:  # a server knows the features from its clients, and a trained model from its run
        if not chosen:
            raise
        train, held_out = absent(_width(chosen), torch.int64 if chosen[-1].categories else torch.float32, error)
    else:
        with reading():
            chosen = chosen or _features(rows, target, owner, categories or {})
            if test_file:
                (train,) = _encoded(rows, chosen, owner)
                (held_out,) = _encoded(read_rows(data, test_file, sheet, encoding, site), chosen, "")
            else:
                train, held_out = _encoded(rows, chosen, owner, test)
            notes = [*rows.notes, *list_assumptions(rows.columns, chosen), _summary(rows, chosen)]
    l2 = WEIGHT_DECAY / len(train) if l2 is None else l2
    answer, outputs = chosen[-1], len(chosen[-1].categories) or 1
    task = Task(
        model=lambda: _build(model, _width(chosen), outputs, hidden, recipe_folder),
        loss=functional.cross_entropy,
        train=train,
        test=held_out,
        metrics=measures.of_classes(answer.categories) if answer.categories else measures.of_numbers(),
        l2=l2,
        settled={"features": [each.model_dump(mode="json", exclude_defaults=True) for each in chosen], "l2": l2},
        notes=notes,
        read_rows=TableReader(data, chosen, sheet, encoding, site, file, old_reading),
    )
    if answer.categories:
        return task
    return replace(
        task,
        model=lambda: nn.Sequential(task.model(), _Scaled(answer.center, answer.scale)),
        loss=lambda output, y: functional.mse_loss(output / answer.scale, y / answer.scale),
    )


def _needs_old_reading(features: Sequence[Feature]) -> bool:
    """Return whether the run or its features are of version 0.3 or before, which centered dates on a year like 85."""
    return is_old_reading() or any(each.kind == "date" and each.center < _YEAR_200 for each in features)


def _width(features: Sequence[Feature]) -> int:
    """Return the number of inputs; the last feature is the target."""
    return sum(each.width for each in features[:-1])


def shares(
    *,
    file: str | Sequence[str],
    target: str,
    data: Path | None,
    owner: str,
    sheet: str,
    encoding: str,
    site: str,
    **others: Any,
) -> tuple[ByName[Column], str]:
    """Return the columns that the sites of a federation encode alike, and the target."""
    columns = read_rows(data, file, sheet, encoding, site).columns
    if owner:
        del columns[columns.spelt(owner)]
    return columns, target


@dataclass(frozen=True)
class TableReader:
    """Reads the rows of a file for which a trained model predicts; the arguments are those of `table`.

    Args:
        old_reading: Whether tables are read as up to version 0.3.
    """

    data: Path | None
    features: Sequence[Feature]
    sheet: str
    encoding: str
    site: str
    file: str | Sequence[str]
    old_reading: bool

    def __call__(self, path: Path) -> NewRows:
        read = partial(
            read_rows,
            path.parent,
            path.name,
            self.sheet,
            self.encoding,
            self.site,
            new_for=self.data or path.parent,
            trained_on=self.file if self.data else (),
        )
        with use_old_reading(self.old_reading):
            return encode_new_rows(read, self.features)


def encode_new_rows(read: Callable[..., Rows], features: Sequence[Feature]) -> NewRows:
    """Return the inputs of new rows, with their keys, and their targets if all have one.

    Args:
        read: A function that reads the rows, given the argument `needed` of `read_rows`.
    """
    needed: dict[str, Kind | None] = {each.name: each.kind for each in features}
    for each in features if is_old_reading() else features[-1:]:  # classes may be numbers, in any of their forms
        needed[each.name] = None if each.kind == "category" else each.kind
    try:
        rows = read(needed=needed)
    except DataError:  # maybe what is to be predicted is filled with something else
        rows = read(needed={each.name: needed[each.name] for each in features[:-1]})
    y, notes = None, [*rows.notes, *list_surprises(rows.columns, features[:-1])]
    with suppress(DataError):  # most files with new rows have no targets
        y, known = targets(rows.columns, features[-1])
        y = y if len(known) == len(rows) else None
        if 0 < len(known) < len(rows):
            notes.append(f"no measures: only {len(known):,} of {len(rows):,} rows have `{features[-1].name}`")
    classes, x = features[-1].categories or None, inputs(rows.columns, features[:-1])
    return NewRows(x, y, *own_keys(rows.columns, needed), classes, logits=classes is not None, notes=notes)


class _Scaled(nn.Module):
    """The last layer of a model of numbers, (n, 1) -> (n,): from a scale of 1 to the target's unit."""

    def __init__(self, center: float, scale: float) -> None:
        super().__init__()
        self.center, self.scale = center, scale

    def forward(self, x: Tensor) -> Tensor:
        return self.center + self.scale * x.squeeze(-1)


def _features(rows: Rows, target: str, owner: str, categories: Mapping[str, Sequence[str]]) -> tuple[Feature, ...]:
    """Return how the columns of a table become inputs and, the last one, the target."""
    known = {rows.columns.spelt(name) for name in (target, owner) if name}
    given = {rows.columns.spelt(name): tuple(sorted(each)) for name, each in categories.items()}
    others = [column for name, column in rows.columns.items() if name not in known]
    others = [each.with_categories(given[each.name]) if each.name in given else each for each in others]
    found = [each for each in map(input_of, others) if each is not None]
    if not found:
        raise DataError(f"no column besides `{target}` holds numbers or categories that differ", "name another file")
    found = [each.model_copy(update={"categories": given[each.name]}) if each.name in given else each for each in found]
    answer = rows.columns[target]
    is_listed = answer.name in given and not holds_quantities(answer)
    return *found, build_classes(answer.name, given[answer.name]) if is_listed else target_of(answer)


def _encoded(rows: Rows, features: Sequence[Feature], owner: str, test: float | None = None) -> list[Data]:
    """Return the samples of all rows that have a target; with a share for the test, those for training and the test."""
    y, known = targets(rows.columns, features[-1])
    owners = rows.columns[owner].values.cast(pl.String).rank("dense") if owner else rows.files
    key = torch.from_numpy(owners.fill_null(0).cast(pl.Int64).to_numpy().copy())[known]
    parts = [torch.arange(len(y))] if test is None else divided(len(y), test)
    return [
        Data(inputs(rows.columns, features[:-1], known[part]), y[part], key[part]).set_origins(
            rows.origins, known[part]
        )
        for part in parts
    ]


def _build(model: str, inputs: int, outputs: int, hidden: int, folder: Path) -> nn.Module:
    """Return a new model, (n, inputs) -> (n, outputs)."""
    if ":" in model:
        return own_model(model, folder, inputs, outputs)
    if model == "linear":
        return nn.Sequential(nn.Linear(inputs, outputs))
    if model != "mlp":
        raise RecipeError(f"unknown model `{model}`", 'model = "mlp", "linear", or "net.py:Net"')
    return nn.Sequential(nn.Linear(inputs, hidden), nn.ReLU(), nn.Linear(hidden, outputs))


def _summary(rows: Rows, features: Sequence[Feature]) -> str:
    """Return what a table holds, in a line: its rows, columns by kind, and those that are left out."""
    kinds = Counter(each.kind for each in features[:-1])
    counts = ", ".join(f"{count} {kind if count == 1 else HOLDS[kind]}" for kind, count in kinds.items())
    used = {each.name for each in features}
    out = [f"`{name}`" for name in rows.columns if name not in used]
    more = f"; left out: {', '.join(out[:8])}{' ...' * (len(out) > 8)}" if out else ""
    without = rows.columns[features[-1].name].with_categories(features[-1].categories).values.null_count()
    more += f"; left out {without:,} rows without `{features[-1].name}`" if without else ""
    return f"{len(rows):,} rows, `{features[-1].name}` from {counts}{more}"
