"""Rows in the format of the Adult census data."""

from __future__ import annotations

ROW = (
    "39, State-gov, 77516, Bachelors, 13, Never-married, Adm-clerical, Not-in-family, White, Male, 2174, 0, 40,"
    " United-States, <=50K"
)
UNKNOWN = "25, ?, 5, 11th, 7, Divorced, ?, Wife, Black, Female, 0, 7, 20, ?, >50K"
