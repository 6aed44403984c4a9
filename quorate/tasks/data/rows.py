"""Samples that are rows with named columns, as tokenizers and Hugging Face's data sets return them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Subset, default_collate

from quorate.core.errors import DataError

TARGETS = ("labels", "label", "targets", "target", "y", "start_positions")
"""Names of the targets in samples that are mappings, as those of Hugging Face's data sets."""
_TOKENS = "input_ids"
_TEST_SPLITS = ("test", "validation", "valid", "val", "dev", "eval")


class UnequalShapes(DataError):
    """The samples of a batch differ in shape, and nothing pads them."""


class Rows(Sequence[dict[str, Any]]):
    """A row-wise view of a mapping of equally long columns, such as a tokenizer's `BatchEncoding`."""

    def __init__(self, columns: Mapping[str, Any]) -> None:
        """Store the columns, converting pandas objects to arrays, and check that their lengths are equal."""
        self._columns = {name: each.to_numpy() if hasattr(each, "iloc") else each for name, each in columns.items()}
        lengths = {name: len(each) for name, each in self._columns.items()}
        if len(set(lengths.values())) > 1:
            described = ", ".join(f"`{name}` {length:,}" for name, length in lengths.items())
            raise DataError(f"the columns must hold one entry per sample, but hold: {described}")
        self._length = min(lengths.values())

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, index: Any) -> Any:
        """Return a dict that maps each column's name to the column's entries at `index`."""
        return {name: each[index] for name, each in self._columns.items()}


def as_rows(given: Any) -> Any:
    """Wrap a mapping of columns that includes targets, or (columns, targets), in `Rows`; return anything else as is."""
    if isinstance(given, tuple) and len(given) == 2 and isinstance(given[0], Mapping) and _is_column(given[1]):
        return Rows({**given[0], TARGETS[0]: given[1]})
    is_table = isinstance(given, Mapping) and all(map(_is_column, given.values()))
    return Rows(given) if is_table and any(name in given for name in TARGETS) else given


def _is_column(value: Any) -> bool:
    """Return whether a value has a length and is not a mapping, a string or a zero-dimensional array."""
    return hasattr(value, "__len__") and not isinstance(value, Mapping | str) and getattr(value, "ndim", 1) > 0


def is_splits(given: Any) -> bool:
    """Return whether the data are a mapping from split names to data sets, like a `DatasetDict`."""
    return isinstance(given, Mapping) and any(name in given for name in ("train", *_TEST_SPLITS))


def select_split(splits: Mapping[str, Any], what: str) -> str:
    """Return the name of the split for "train" or "test".

    Raises:
        DataError: if there is none, or several.
    """
    found = [name for name in (("train",) if what == "train" else _TEST_SPLITS) if name in splits]
    if len(found) != 1:
        raise DataError(
            f"`{what}` has the splits {', '.join(f'`{name}`' for name in splits)}, and it is not clear which to use",
            f'give one of them: dataset["{found[-1]}"]'
            if found
            else 'divide it: dataset["train"].train_test_split(0.1)',
        )
    return found[0]


def collate_samples(collate: Callable[[list[Any]], Any], samples: list[Any]) -> Any:
    """Collate samples into a batch with `collate`.

    Text columns of tokenized rows are dropped, unless `collate` is the user's own. With torch's default, a row's lists
    of numbers are first converted to tensors; otherwise it would return a list with a tensor for each position.

    Raises:
        UnequalShapes: if torch's default can't stack the samples.
        DataError: if tokenized rows have targets that are text.
    """
    if samples and (unused := _list_unused_columns(samples[0], collate)):
        samples = [{name: value for name, value in row.items() if name not in unused} for row in samples]
    if collate is not default_collate:
        return collate(samples)
    if samples and all(isinstance(row, Mapping) for row in samples):
        samples = [_convert_row(row) for row in samples]
    try:
        return default_collate(samples)
    except RuntimeError as error:
        if "equal size" not in str(error):
            raise
        raise _describe_unequal(samples, error) from error


def describe_unused_columns(dataset: Any, collate: Callable[[list[Any]], Any]) -> str:
    """Return a note on the columns that `collate_samples` leaves out; "" if there are none."""
    while isinstance(dataset, Subset):
        dataset = dataset.dataset
    if not (isinstance(dataset, list | tuple | Rows) or hasattr(dataset, "column_names")):
        return ""  # reading a sample of the user's own class may have effects
    unused = _list_unused_columns(dataset[0], collate)
    return (
        f"non-numeric columns are not passed to the model: {', '.join(f'`{name}`' for name in unused)}"
        if unused
        else ""
    )


def _list_unused_columns(row: Any, collate: Callable[[list[Any]], Any]) -> list[str]:
    """Return the non-numeric columns of a tokenized row, which a standard `collate` function can't handle."""
    is_known = collate is default_collate or str(getattr(collate, "__module__", "")).startswith("transformers.")
    if not is_known or not isinstance(row, Mapping) or _TOKENS not in row:
        return []
    unused = [name for name, value in row.items() if not _holds_numbers(value)]
    target = next((name for name in TARGETS if name in row), None)
    if target in unused and isinstance(row[target], str) and collate is default_collate:
        raise DataError(
            f"the column `{target}` holds text, but targets must be numbers",
            f'number the classes: dataset.class_encode_column("{target}")',
        )
    return unused


def _holds_numbers(value: Any) -> bool:
    """Return whether a value, or the first element of nested lists or tuples, is numeric or an empty list."""
    while isinstance(value, list | tuple) and value:
        value = value[0]
    if isinstance(value, np.ndarray | np.generic):
        return value.dtype.kind in "biuf"
    return isinstance(value, int | float | Tensor | list | tuple)


def _is_list_of_numbers(value: Any) -> bool:
    """Return whether a value is an empty or possibly nested list of numbers, judging by its first element."""
    if not isinstance(value, list):
        return False
    return not value or isinstance(value[0], int | float | np.number) or _is_list_of_numbers(value[0])


def _convert_row(row: Mapping[str, Any]) -> Mapping[str, Any]:
    """Convert a row's lists of numbers to tensors, and then also its floats, which torch would collate as float64."""
    lists = {name: torch.tensor(value) for name, value in row.items() if _is_list_of_numbers(value)}
    floats = {name: torch.tensor(value) for name, value in row.items() if isinstance(value, float)}
    return {**row, **lists, **floats} if lists else row


def _describe_unequal(samples: Sequence[Any], error: RuntimeError) -> UnequalShapes:
    """Return an `UnequalShapes` error that says which parts of the samples differ in shape, and how to pad them."""
    first = samples[0]
    if not isinstance(first, Mapping) or _TOKENS not in first:
        return UnequalShapes(
            f"the samples of a batch differ in shape: {error}",
            "give a DataLoader with a `collate_fn` that pads them, or `batch = 1` in [program]",
        )
    unequal = [name for name in first if len({tuple(np.shape(row[name])) for row in samples}) > 1]
    names = ", ".join(f"`{name}`" for name in unequal)
    if _TOKENS not in unequal and not set(unequal) & set(TARGETS):
        return UnequalShapes(f"the rows differ in the length of {names}", f"dataset.remove_columns({unequal})")
    collator = "DataCollatorForSeq2Seq" if set(unequal) & set(TARGETS) else "DataCollatorWithPadding"
    return UnequalShapes(
        f"the rows differ in the length of {names}, and only their tokenizer knows how to pad them",
        f"give DataLoader(rows, collate_fn=transformers.{collator}(tokenizer))",
    )
