"""Reads new rows of a click log for a trained model."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import polars as pl
import torch

from quorate.core.errors import DataError
from quorate.tasks.columns.new_rows import LINE
from quorate.tasks.data.new_rows import NewRows
from quorate.tasks.data.preprocessing import Preprocessing
from quorate.tasks.streaming.blocks import read_blocks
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
        """Read a file of any size. If empty lines would shift rows without an id, their keys are line numbers."""
        layout = read_layout(path, self.schema, _keeps_blank_rows=True)
        parser = BlockParser(layout, self.schema, self.bits, for_prediction=True)
        if not layout.has(KEY) and _has_gaps(parser):
            return _read_with_line_numbers(parser)
        return read_samples(parser, layout.offset, layout.line)

    def __call__(self, path: Path) -> NewRows:
        """Read a whole file."""
        blocks = [each for each in self.read_blocks(path) if len(each.x)]
        if not blocks:
            raise DataError("there are no rows to predict from", "give a file with one row per line")
        x = torch.cat([torch.from_numpy(each.x) for each in blocks])
        keys = [key or "" for each in blocks if each.keys is not None for key in each.keys]
        return self.describe_outputs(NewRows(x, None, name_keys(blocks[0].keys), keys))

    def describe_inputs(self) -> list[str]:
        """Name the columns."""
        return [f"Hashed ids of the columns {', '.join(self.schema.numbers + self.schema.categories)}."]

    def describe_outputs(self, rows: NewRows) -> NewRows:
        """Mark the outputs as log odds."""
        return rows._replace(logits=True)


def name_keys(keys: pl.Series | None) -> str:
    """Return the name of the output's column for the keys of a block."""
    return LINE if keys is not None and keys.name == LINE else KEY


def _has_gaps(parser: BlockParser) -> bool:
    """Return whether an empty line stands before a row. This takes a pass of its own, as the header comes first."""
    has_skipped = False
    for block in read_blocks(parser.layout.path, parser.layout.offset):
        _, is_row = parser._mark_rows(block)
        count = int(is_row.sum())
        if count and (has_skipped or not is_row[:count].all()):
            return True
        has_skipped = count < len(is_row)
    return False


def _read_with_line_numbers(parser: BlockParser) -> Iterator[Samples]:
    line = parser.layout.line
    for block in read_blocks(parser.layout.path, parser.layout.offset):
        _, is_row = parser._mark_rows(block)
        keys = pl.Series(LINE, line + np.flatnonzero(is_row)).cast(pl.String)
        yield parser.parse(block, line)._replace(keys=keys)
        line += len(is_row)
