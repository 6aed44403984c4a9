"""UCI Adult: does a person earn more than 50,000 dollars a year? An attribute of the people can serve as institution.

Source of the data: Becker and Kohavi, "Adult", UCI Machine Learning Repository, 1996, from the US census of 1994. Some
attributes are sensitive, so compare the accuracy of groups.
"""

from __future__ import annotations

import math
from pathlib import Path
from typing import Literal

import torch
from torch import Tensor, nn
from torch.nn import functional

from quorate.core.errors import RecipeError
from quorate.tasks import Data, Task, TaskProperties, accuracy
from quorate.tasks.data.stored import make_placeholders
from quorate.tasks.readers import find
from quorate.tasks.readers.census import CATEGORIES, UNKNOWN, Census, read_census

Institution = Literal["workclass", "education", "marital-status", "occupation", "race", "sex", "native-country"]
SCALES = {"age": (40.0, 15.0), "education-num": (10.0, 3.0), "hours-per-week": (40.0, 12.0)}
"""The (center, scale) of each numeric attribute, which is normalized as (value - center) / scale."""
LOGARITHMS = {"capital-gain": 10.0, "capital-loss": 10.0}
"""Scale of each amount in dollars: it becomes log(1 + amount) / scale."""

SENSITIVE = ("marital-status", "race", "sex")
"""Attributes that an audit tries to guess."""


@TaskProperties(sample="one row of the table", has_category_weights=True)
def adult(
    *,
    data: Path | None = None,
    file: str = "adult/adult.data",
    test_file: str = "adult/adult.test",
    institution: Institution = "occupation",
    hidden: int = 32,
) -> Task:
    """Predict from census data whether a person has a high income.

    The normalisation is fixed and independent of the data, so that institutions need not agree on means first.

    Args:
        data: the data folder.
        file: path of the training file, relative to the data folder.
        test_file: path of the test file, relative to the data folder.
        institution: the attribute that serves as each sample's key, for partitions by institution.
        hidden: units of the hidden layer; 0 makes it a logistic regression.

    Returns:
        A task with x (n, 104), float32: age, years of education, hours a week, capital gain and loss, each of the
        order of 1, and 99 one-hot entries of the categories, all 0 for a `?`; the survey's own weights are omitted. y
        is (n,), int64, 1 for more than 50,000 dollars; the key is the category's number, and one more than the last for
        a `?`.

    Raises:
        RecipeError: if hidden is out of range.
        DataError: if a file is missing or invalid.
    """
    if not 0 <= hidden <= 2**16:
        raise RecipeError(f"`hidden` must be an integer from 0 to {2**16}; got {hidden}", "hidden = 32")
    train, test = make_placeholders() or (
        _encode_census(read_census(find(data, name)), institution) for name in (file, test_file)
    )
    return Task(
        model=lambda: _build_model(train.x.shape[1], hidden),
        loss=functional.cross_entropy,
        train=train,
        test=test,
        metrics={"accuracy": accuracy},
        describe=decode_person,
        attributes={name: _one_hot_columns(name) for name in SENSITIVE},
    )


def _one_hot_columns(name: str) -> range:
    """Return the range of input columns that one-hot encode a categorical attribute."""
    start = len(SCALES) + len(LOGARITHMS)
    for each, values in CATEGORIES.items():
        if each == name:
            return range(start, start + len(values))
        start += len(values)
    raise KeyError(name)


def decode_person(x: Tensor) -> dict[str, str]:
    """Convert a person's possibly inexact input vector (104,) back to the census attributes, as text by name."""
    values, start = x.double().tolist(), len(SCALES) + len(LOGARITHMS)
    found = {
        name: f"{value * scale + center:.0f}"
        for value, (name, (center, scale)) in zip(values, SCALES.items(), strict=False)
    }
    for value, (name, scale) in zip(values[len(SCALES) : start], LOGARITHMS.items(), strict=True):
        found[name] = f"{max(0.0, math.expm1(min(value * scale, 20.0))):.0f}"
    for name, categories in CATEGORIES.items():
        entries = values[start : start + len(categories)]
        largest = max(entries)
        found[name] = categories[entries.index(largest)] if largest > 0.5 else UNKNOWN  # which is all 0
        start += len(categories)
    return found


def _encode_census(census: Census, institution: Institution) -> Data:
    """Normalize and one-hot encode the census rows, with the `institution` attribute as each sample's key."""
    columns = census.columns
    numbers = [(columns[name] - center) / scale for name, (center, scale) in SCALES.items()]
    numbers += [columns[name].double().log1p() / scale for name, scale in LOGARITHMS.items()]
    categories = [_one_hot(columns[name], len(values)) for name, values in CATEGORIES.items()]
    key, count = columns[institution], len(CATEGORIES[institution])
    x = torch.cat([torch.stack(numbers, dim=1).float(), *categories], dim=1)
    return Data(x, census.label, torch.where(key < 0, count, key))


def _one_hot(category: Tensor, count: int) -> Tensor:
    """Return the one-hot encoding (n, count), float32, of categories from 0 up; all 0 for -1."""
    return functional.one_hot(category + 1, count + 1)[:, 1:].float()


def _build_model(features: int, hidden: int) -> nn.Module:
    """Build a two-class MLP with one hidden layer, or a linear classifier if `hidden` is 0."""
    if not hidden:
        return nn.Sequential(nn.Linear(features, 2))
    return nn.Sequential(nn.Linear(features, hidden), nn.ReLU(), nn.Linear(hidden, 2))
