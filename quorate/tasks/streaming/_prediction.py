"""Reads new rows of a click log for a trained model."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import torch

from quorate.core.errors import DataError
from quorate.tasks._preprocessing import Preprocessing
from quorate.tasks.data.new_rows import NewRows
from quorate.tasks.streaming.columns import KEY, Schema, read_layout
from quorate.tasks.streaming.parsing import BlockParser, Samples
from quorate.tasks.streaming.stream import read_samples


@dataclass(frozen=True)
class StreamReader(Preprocessing):
    """Reads files with the training data's features, and optionally labels."""

    schema: Schema
    bits: int
    rows_suffix = ".csv"

    def read_blocks(self, path: Path) -> Iterator[Samples]:
        """Read a file of any size."""
        layout = read_layout(path, self.schema)
        parser = BlockParser(layout, self.schema, self.bits, for_prediction=True)
        return read_samples(parser, layout.offset, layout.line)

    def __call__(self, path: Path) -> NewRows:
        """Read a whole file."""
        blocks = [each for each in self.read_blocks(path) if len(each.x)]
        if not blocks:
            raise DataError("there are no rows to predict from", "give a file with one row per line")
        x = torch.cat([torch.from_numpy(each.x) for each in blocks])
        keys = [key or "" for each in blocks if each.keys is not None for key in each.keys]
        return self.describe_outputs(NewRows(x, None, KEY, keys))

    def describe_inputs(self) -> list[str]:
        """Name the columns."""
        return [f"Hashed ids of the columns {', '.join(self.schema.numbers + self.schema.categories)}."]

    def describe_outputs(self, rows: NewRows) -> NewRows:
        """Mark the outputs as log odds."""
        return rows._replace(logits=True)
