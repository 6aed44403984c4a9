"""The interface between a task's raw inputs and the code that predicts, serves and exports."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from torch import Tensor

from quorate.tasks import class_dimension

if TYPE_CHECKING:
    from quorate.tasks.data.new_rows import NewRows


class Preprocessing(ABC):
    """A task's `read_rows` that also describes its inputs and classes."""

    input_name = "x"
    """The name of the model's argument in exports."""
    rows_suffix = ".parquet"
    """The format in which it gets rows that come from memory."""

    @abstractmethod
    def __call__(self, path: Path) -> NewRows:
        """Read a file as inputs of the model."""

    @abstractmethod
    def describe_inputs(self) -> list[str]:
        """Return sentences for a model card on how raw inputs become the model's."""

    def describe_outputs(self, rows: NewRows) -> NewRows:
        """Return rows with the class names and the decision rule of the model."""
        return rows

    def name_inputs(self) -> Sequence[str]:
        """Return the column from which each entry of a sample comes; () if there are no columns."""
        return ()

    def get_text_column(self) -> str | None:
        """Return the only input column, if it holds texts."""
        return None

    def get_padding(self) -> int | None:
        """Return the token that the model ignores, if it takes sequences of any length."""
        return None

    def save_pretrained(self, folder: Path) -> list[str]:
        """Write a tokenizer or an image processor of `transformers`, and return how it differs from this reading."""
        return []


def choose_predictions(output: Tensor, y: Tensor, dimension: int | None = None) -> Tensor:
    """Return the most likely classes if targets such as `y` are classes; otherwise the outputs themselves."""
    if y.is_floating_point() or output.dim() != y.dim() + 1:
        return output
    classes = dimension or class_dimension(output, y)
    return output.argmax(dim=classes) if output.shape[classes] > 1 else output
