"""The rows of several files as one sequence, of which any range can be read without holding the others.

One pass counts the rows and notes where each block begins, without parsing cells. A position in the files is then a
function of a row's number, so that a checkpoint needs no more than its step.
"""

from __future__ import annotations

import zlib
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from copy import copy
from typing import NamedTuple

import numpy as np
import torch

from quorate.core.errors import DataError
from quorate.tasks import Data
from quorate.tasks.streaming.blocks import find_rows, read_blocks
from quorate.tasks.streaming.parsing import BlockParser, Samples


class _Block(NamedTuple):
    """The start of a block: its first row's global index, its file's index, its byte offset and line number."""

    row: int
    file: int
    offset: int
    line: int


class ClickStream:
    """Labelled rows that stay in their files; see `quorate.tasks.embeddings.SampleStream`.

    Args:
        parsers: One for each file, in their order.

    Raises:
        DataError: If a file can't be read, or has no rows.
    """

    def __init__(self, parsers: Sequence[BlockParser]) -> None:
        """Scan all files once to count their rows, index their blocks, and compute a checksum."""
        self._parsers, self._blocks, self._ends = parsers, list[_Block](), list[int]()
        self._rows = self._checksum = 0
        for file, parser in enumerate(parsers):
            layout, first = parser.layout, self._rows
            offset, line = layout.offset, layout.line
            for block in read_blocks(layout.path, offset):
                self._blocks.append(_Block(self._rows, file, offset, line))
                is_row = find_rows(block, layout.separator)
                offset, line, self._rows = offset + len(block), line + len(is_row), self._rows + int(is_row.sum())
                self._checksum = zlib.crc32(block, self._checksum)
            if self._rows == first:
                raise DataError(f"`{layout.path}` has a header, but no rows", "leave the file out")
            self._ends.append(self._rows)

    def __len__(self) -> int:
        return self._rows

    def head(self, rows: int) -> ClickStream:
        """Return a stream limited to the first `rows` rows."""
        shorter = copy(self)
        shorter._rows = min(rows, self._rows)
        return shorter

    def digest(self) -> str:
        """Return the row count and a checksum of the files, used to detect changes."""
        return f"{self._rows:x}-{self._checksum:08x}"

    def require_all(self) -> None:
        """Do nothing: all files have been found."""

    def read(self, start: int, stop: int) -> Iterator[Data]:
        """Yield the rows in the range [`start`, `stop`), one block at a time.

        Raises:
            DataError: If a row is not valid, or a file has become shorter.
        """
        while start < stop:
            row, file, offset, line = self._blocks[bisect_right(self._blocks, start, key=lambda each: each.row) - 1]
            parser, end = self._parsers[file], min(stop, self._ends[file])
            for x, y, _ in read_samples(parser, offset, line):
                assert y is not None
                if (wanted := slice(start - row, min(end - row, len(y)))).start < wanted.stop:
                    yield Data(torch.from_numpy(x[wanted]), torch.from_numpy(y[wanted]))
                    start = row + wanted.stop
                row += len(y)
                if start == end:
                    break
            else:
                raise DataError(
                    f"`{parser.layout.path}` has lost rows since the run began", "don't change files during a run"
                )

    def load(self, start: int, stop: int) -> Data:
        """Read the rows in the range [`start`, `stop`) into memory; see `read`."""
        pieces = list(self.read(start, stop))
        return Data(torch.cat([each.x for each in pieces]), torch.cat([each.y for each in pieces]))


def read_samples(parser: BlockParser, offset: int, line: int) -> Iterator[Samples]:
    """Yield the samples of a file, a block at a time, from the line that begins at an offset."""
    for block in read_blocks(parser.layout.path, offset):
        yield parser.parse(block, line)
        line += int(np.count_nonzero(np.frombuffer(block, np.uint8) == ord("\n")))
