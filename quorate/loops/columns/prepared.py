"""The result of `prepare_columns`, which turns rows into a model's inputs."""

from __future__ import annotations

import os
from collections.abc import Sequence
from math import nan
from pathlib import Path
from typing import Any, Literal, Self

import numpy as np
import torch
from pydantic import BaseModel, ConfigDict, ValidationError, field_serializer, model_validator
from torch import Tensor, nn

from quorate.core.errors import DataError
from quorate.core.extras import require
from quorate.core.files import write_atomically
from quorate.core.warning_kinds import DataLimit
from quorate.loops.columns.encoder import ColumnEncoder
from quorate.loops.columns.privacy_check import note_use
from quorate.loops.columns.request import Request
from quorate.loops.columns.spellings import are_codes, list_spellings, match_spellings
from quorate.loops.columns.tables import Table
from quorate.loops.columns.terms import Statistics
from quorate.loops.script_warnings import warn_in_script


class Preparation(BaseModel):
    """The content of `columns.json`.

    Args:
        format: 1 for a file of version 0.9, whose categories match only as they are spelt.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False)

    format: Literal[1, 2] = 2
    request: Request
    statistics: Statistics

    @model_validator(mode="after")
    def _require_all_columns(self) -> Self:
        found = self.statistics
        if not list(found.means) == list(found.deviations) == list(self.request.numeric):
            raise ValueError("other numeric columns")
        if list(found.counts) != list(self.request.categorical):
            raise ValueError("other categorical columns")
        return self

    @field_serializer("statistics")
    def _omit_empty_codes(self, found: Statistics) -> tuple[Any, ...]:
        return tuple(found) if found.codes else found[:-1]


class PreparedColumns:
    """The statistics of all parties' rows, which `prepare_columns` returns. They are equal at all parties.

    Attributes:
        rows: The number of rows.
        means: The mean of each numeric column, without its missing values; NaN if too few people have a value.
        deviations: Likewise, the standard deviation, with the number of values as its denominator.
        counts: For each categorical column, the rows of each category. With `privacy` and `people`, these are people.

    Example:
        >>> table = {"age": [40, 60, None], "sex": ["f", "m", "f"], "ill": [0, 1, 1]}
        >>> columns = quorate.prepare_columns(table, numeric=["age"], categorical=["sex"], target="ill", min_count=1)
        >>> isinstance(columns, quorate.PreparedColumns)
        True
        >>> columns.feature_names, columns.class_counts
        (['age', 'sex=f', 'sex=m'], tensor([1., 2.]))
        >>> columns.transform({"age": [70, None], "sex": ["m", None]})
        tensor([[2., 0., 1.],
                [0., 0., 0.]])
    """

    _is_loaded = False

    def __init__(self, preparation: Preparation) -> None:
        self._preparation = preparation
        self._target = preparation.request.target
        found = preparation.statistics
        self.rows = found.rows
        self.means = {name: nan if each is None else each for name, each in found.means.items()}
        self.deviations = {name: nan if each is None else each for name, each in found.deviations.items()}
        self.counts = {name: dict(each) for name, each in found.counts.items()}

    def __repr__(self) -> str:
        return f"PreparedColumns({len(self.feature_names)} features, from {self.rows:,} rows)"

    @property
    def categories(self) -> dict[str, list[str]]:
        """The categories of each categorical column but the target, as texts."""
        return {name: list(each) for name, each in self.counts.items() if name != self._target}

    @property
    def feature_names(self) -> list[str]:
        """The name of each column of `transform`."""
        return [*self.means, *(f"{name}={each}" for name, values in self.categories.items() for each in values)]

    @property
    def classes(self) -> list[str]:
        """The categories of the target, in the order of their numbers."""
        return list(self.counts[self._get_target()])

    @property
    def class_counts(self) -> Tensor:
        """The rows (classes,) of each class, from which all parties can compute the same class weights."""
        return torch.tensor(list(self.counts[self._get_target()].values()), dtype=torch.float32, device="cpu")

    def _get_target(self) -> str:
        if self._target is None:
            raise DataError("the columns were prepared without a target", 'pass target="label" to `prepare_columns`')
        return self._target

    def transform(self, table: Any) -> Tensor:
        """Return the inputs (rows, features) of a table in float32: standardised numbers, then one-hot categories.

        A missing number becomes 0, which is the mean. A category that is missing, rare or unknown becomes all zeros.
        A number outside its column's bounds counts as the nearer bound.
        """
        return self.to_module().forward(self.to_tensors(table))

    def to_tensors(self, table: Any) -> dict[str, Tensor]:
        """Return a table's columns (rows,) by their names, as the result of `to_module` takes them.

        Numbers are in float64, with NaN for a missing one. Categories are their places in `categories`, in int64,
        with -1 for a missing or unknown one.
        """
        read = Table(table)
        numbers = {name: read.read_numbers(name) for name in self.means}
        places = {name: self._number(read, name, each) for name, each in self.categories.items()}
        return {name: torch.from_numpy(each) for name, each in (numbers | places).items()}

    def to_module(self) -> ColumnEncoder:
        """Return a module without parameters, which maps the result of `to_tensors` to that of `transform`."""
        sizes = {name: len(each) for name, each in self.categories.items()}
        if not self.means and not sizes:
            raise DataError("only the target was prepared", 'pass numeric=["age"] to `prepare_columns`')
        note_use(self._preparation.request, self._is_loaded)
        return ColumnEncoder(self.means, self.deviations, self._preparation.request.numeric, sizes)

    def export(self, model: nn.Module, path: str | os.PathLike[str]) -> None:
        """Write these columns and a model as one ONNX file, which predicts from a raw table with onnxruntime alone.

        The file has one input (rows,) for each column: float64 with NaN for a missing number, or texts with "" for a
        missing one. Its outputs are the model's `output`, the name of the class as `prediction` if the model has one
        score for each class, and `unknown`, which marks the rows with a text that is none of the categories.

        Args:
            model: A module that maps the result of `transform` to one tensor. A copy is written, in evaluation mode.

        Raises:
            QuorateError: If the model does not fit these columns, or ONNX can't express it.
        """
        require("ONNX files", "onnx", "onnxscript")
        from quorate.loops.columns.onnx_file import Interface, list_forms, write_onnx

        places = {}
        for column, names in self.categories.items():
            texts = list_forms([*names, *list_spellings(names, has_codes=False)])
            meant = self._match(column, texts, names)
            own = {name: place for place, name in enumerate(names)}
            places[column] = {text: own[name] for text, name in zip(texts, meant, strict=True) if name in own}
        classes = None if self._target is None else self.classes
        interface = Interface(self._preparation.request.numeric, self.categories, places, classes)
        write_onnx(self.to_module(), model, interface, Path(path))

    def _match(self, column: str, texts: Sequence[str | None], categories: list[str]) -> list[str | None]:
        """Replace each text by the category that it means."""
        preparation = self._preparation
        if preparation.format == 1:
            return list(texts)
        listed = preparation.request.categorical[column]
        has_codes = column in preparation.statistics.codes if listed is None else are_codes(listed)
        return match_spellings(texts, categories, has_codes)

    def _number(self, table: Table, column: str, categories: list[str]) -> Any:
        """Return each row's place among some categories; -1 if it has none of them."""
        places = {name: place for place, name in enumerate(categories)}
        values = self._match(column, table.read_categories(column), categories)
        others = [each for each in values if each is not None and each not in places]
        if others and column != self._target:
            warn_in_script(
                DataLimit(
                    f"{len(others):,} values of `{column}`, such as {others[0]!r:.40}, are too rare or unknown, and are"
                    " encoded as missing"
                )
            )
        return np.array([places.get(each or "", -1) for each in values], dtype=np.int64)

    def encode_target(self, table: Any) -> Tensor:
        """Return the number (rows,) of each row's class, in int64.

        Raises:
            DataError: If a row has none of `classes`.
        """
        target = self._get_target()
        read = Table(table)
        numbers = self._number(read, target, self.classes)
        for row in np.flatnonzero(numbers < 0)[:1]:
            raise DataError(
                f"`{target}` is {read.read_categories(target)[row]!r:.40} in row {row}, but the classes are"
                f" {self.classes!r:.200}",
                "remove the rows without a label; for a rare class, list the classes in `categorical`",
            )
        return torch.from_numpy(numbers)

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write a JSON file for `load`, which only its owner can read. A server writes it as `columns.json`."""
        write_atomically(Path(path), self._preparation.model_dump_json(indent=1).encode(), private=True)

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> PreparedColumns:
        """Read the result of `save`, or raise a `DataError`."""
        try:
            columns = cls(Preparation.model_validate_json(Path(path).read_bytes()))
        except OSError as error:
            raise DataError(f"`{path}` can't be read: {error.strerror}") from error
        except ValidationError as error:
            raise DataError(
                f"`{path}` is damaged, or has no prepared columns", "name the `columns.json` of a run"
            ) from error
        columns._is_loaded = True
        note_use(columns._preparation.request, is_loaded=True)
        return columns
