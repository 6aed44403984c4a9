"""The format of UCI Adult: 15 columns separated by `, `, the last `<=50K` or `>50K`; `?` is a missing value.

Source: Becker and Kohavi, "Adult", UCI Machine Learning Repository, 1996, doi 10.24432/C5XW20, its `adult.names`.
"""

from __future__ import annotations

import re
from array import array
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.errors import DataError, suggestion
from quorate.tasks.readers import DAMAGED, LIMIT
from quorate.tasks.readers.lines import bad_line, excerpt
from quorate.tasks.readers.tables import MISSING, bad_cell, plain_number, read_table

CATEGORIES: dict[str, tuple[str, ...]] = {
    name: tuple(values.split())
    for name, values in {
        "workclass": "Private Self-emp-not-inc Self-emp-inc Federal-gov Local-gov State-gov Without-pay Never-worked",
        "education": "Bachelors Some-college 11th HS-grad Prof-school Assoc-acdm Assoc-voc 9th 7th-8th 12th Masters"
        " 1st-4th 10th Doctorate 5th-6th Preschool",
        "marital-status": "Married-civ-spouse Divorced Never-married Separated Widowed Married-spouse-absent"
        " Married-AF-spouse",
        "occupation": "Tech-support Craft-repair Other-service Sales Exec-managerial Prof-specialty Handlers-cleaners"
        " Machine-op-inspct Adm-clerical Farming-fishing Transport-moving Priv-house-serv Protective-serv Armed-Forces",
        "relationship": "Wife Own-child Husband Not-in-family Other-relative Unmarried",
        "race": "White Asian-Pac-Islander Amer-Indian-Eskimo Other Black",
        "sex": "Female Male",
        "native-country": "United-States Cambodia England Puerto-Rico Canada Germany Outlying-US(Guam-USVI-etc) India"
        " Japan Greece South China Cuba Iran Honduras Philippines Italy Poland Jamaica Vietnam Mexico Portugal Ireland"
        " France Dominican-Republic Laos Ecuador Taiwan Haiti Columbia Hungary Guatemala Nicaragua Scotland Thailand"
        " Yugoslavia El-Salvador Trinadad&Tobago Peru Hong Holand-Netherlands",
    }.items()
}
COLUMNS = (
    *("age", "workclass", "fnlwgt", "education", "education-num", "marital-status", "occupation", "relationship"),
    *("race", "sex", "capital-gain", "capital-loss", "hours-per-week", "native-country"),
)
LABELS = {"<=50K": 0, ">50K": 1}
UNKNOWN = "?"
ROW_BYTES = 8 * (len(COLUMNS) + 1)  # in memory


class Census(NamedTuple):
    """Rows, in the order of the file.

    Args:
        columns: each (n,), int64: numbers, or indices into `CATEGORIES`, with -1 for a `?`.
        label: (n,), int64, 1 for an income of more than 50,000 dollars a year.
    """

    columns: dict[str, Tensor]
    label: Tensor


def read_census(path: Path) -> Census:
    """Read `adult.data` or `adult.test`.

    Args:
        path: the file, with or without a header. The first line of `adult.test`, and the full stops after its labels,
            are ignored.

    Raises:
        DataError: if the file is missing, truncated or empty, or a line is invalid.
    """
    cells = {name: array("q") for name in (*COLUMNS, "label")}
    index = {name: {value: i for i, value in enumerate(values)} for name, values in CATEGORIES.items()}
    names = (*COLUMNS, "income")  # which some copies call otherwise
    rows = read_table(path, names, header=", ".join(names), optional=True, any_last=True)
    for number, (*values, label) in rows:
        if number > LIMIT // ROW_BYTES:
            raise DataError(f"`{path}` has more than {LIMIT // ROW_BYTES} rows", "split the file")
        for name, value in zip(COLUMNS, values, strict=True):
            cells[name].append(_parse_cell(path, number, name, value, index.get(name)))
        if label.removesuffix(".") not in LABELS:
            raise bad_line(path, number, f"ends with {excerpt(label)}, not with `<=50K` or `>50K`")
        cells["label"].append(LABELS[label.removesuffix(".")])
    if not cells["label"]:
        raise DataError(f"`{path}` has no rows", DAMAGED)
    columns = {name: torch.frombuffer(values, dtype=torch.int64) for name, values in cells.items()}
    return Census(columns, columns.pop("label"))


def _parse_cell(path: Path, number: int, name: str, value: str, index: dict[str, int] | None) -> int:
    """Parse a cell as an integer or, with `index`, as a category index that is -1 for a missing value."""
    if index is None:
        whole = value if value.isdigit() else plain_number(value)
        if not re.fullmatch(r"\d{1,9}", whole, re.ASCII):
            raise bad_cell(path, number, name, value, "whole number")
        return int(whole)
    if value not in index and value.lower() not in MISSING:
        raise DataError(f"`{path}`: line {number} has an unknown `{name}`: {excerpt(value)}", suggestion(value, index))
    return index.get(value, -1)
