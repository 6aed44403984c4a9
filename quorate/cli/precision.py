"""The option `--precision` of the commands that use a trained model."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

import typer


class Precision(StrEnum):
    """The values of `precision` in a recipe's [training]."""

    FLOAT32 = "float32"
    TF32 = "tf32"
    BFLOAT16 = "bfloat16"
    FLOAT16 = "float16"


PrecisionOption = Annotated[
    Precision,
    typer.Option(
        "--precision",
        metavar="NAME",
        help="Precision of the computation: float32, tf32 for a GPU, or bfloat16 or float16 through autocast.",
    ),
]
