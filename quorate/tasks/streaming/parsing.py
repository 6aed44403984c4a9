"""Parses a block of lines into samples: polars splits the cells, which are then checked and hashed by column.

A block that polars refuses, or would pad, is split line by line instead, which finds the line that is wrong.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

import numpy as np
import polars as pl
from numpy.typing import NDArray

from quorate.core.errors import DataError
from quorate.core.unicode_forms import normalize_texts
from quorate.tasks.readers.lines import excerpt
from quorate.tasks.readers.tables import MISSING
from quorate.tasks.streaming.blocks import LINE_FEED, find_rows
from quorate.tasks.streaming.columns import KEY, Layout, Schema, split_cells
from quorate.tasks.streaming.hashing import fold_name, hash_name, hash_numbers, hash_texts

_LABELS = {"true": 1.0, "false": 0.0, "yes": 1.0, "no": 0.0}
_THOUSANDS = r"^-?[1-9]\d{0,2}[%s]\d{3}$"


class Samples(NamedTuple):
    """The parsed and hashed rows of a block.

    Args:
        x: (n, features + 1), the ids of their features in the order of the columns' names, and last that of the bias.
        y: (n,), 1 for a click, 0 for none, and NaN for a blank row; None if the file has no labels.
        keys: (n,), the column `id`; None if there is none, or it was not asked for.
    """

    x: NDArray[np.int64]
    y: NDArray[np.float32] | None
    keys: pl.Series | None


class BlockParser:
    """Parses the blocks of one file.

    Args:
        bits: Features are hashed to ids below 2**bits, which is the id of the bias.
        for_prediction: Whether the label may be missing, and the column `id` is returned.

    Raises:
        DataError: If the file lacks a column of the schema.
    """

    def __init__(self, layout: Layout, schema: Schema, bits: int, *, for_prediction: bool = False) -> None:
        """Find the positions of the schema's columns in the file, and derive each feature's hash seed."""
        self.layout, self._bits = layout, bits
        self._for_prediction = for_prediction
        self._before_0_10 = schema.before_0_10
        numbers, categories = sorted(schema.numbers, key=fold_name), sorted(schema.categories, key=fold_name)
        self._numbers, self._categories = (
            list(map(layout.column_index, numbers)),
            list(map(layout.column_index, categories)),
        )
        self._scales = {layout.column_index(name): (center, scale) for name, center, scale in schema.scales}
        self._seeds = np.array([hash_name(name) for name in numbers + categories])[:, None]
        self._label = None if for_prediction and not layout.has(schema.label) else layout.column_index(schema.label)
        self._key = layout.column_index(KEY) if for_prediction and layout.has(KEY) else None

    def parse(self, block: bytes, line: int) -> Samples:
        """Parse a block of lines into hashed samples, skipping blank lines.

        Args:
            line: The line number of the block's first line.

        Raises:
            DataError: With the file and the line of a row that is not valid.
        """
        is_filled, is_row = self._mark_rows(block)
        lines = line + np.flatnonzero(is_row)
        x = np.empty((len(lines), len(self._seeds) + 1), np.int64)
        if not len(lines):
            return Samples(x, None if self._label is None else np.empty(0, np.float32), None)
        if not is_row.all():
            text = np.frombuffer(block, np.uint8)
            block = text[np.repeat(is_row, np.diff(np.flatnonzero(text == LINE_FEED), prepend=-1))].tobytes()
        cells = self._split_with_polars(block, len(lines)) or self._split_line_by_line(block, lines)
        y = None
        if self._label is not None:
            known = is_filled[is_row]
            y = np.full(len(lines), np.nan, np.float32)
            y[known] = self._read_labels(cells[self._label].filter(pl.Series(known)), self._label, lines[known])
        hashes, count = np.empty((len(self._seeds), len(lines)), np.uint64), len(self._numbers)
        for field, place in enumerate(self._numbers):
            values = self._read_numbers(cells[place], place, lines)
            if place in self._scales:
                center, scale = self._scales[place]
                values = (values - center) / scale
            hashes[field] = hash_numbers(values, self._seeds[field])
        if self._categories:
            texts = pl.concat([cells[place] for place in self._categories])
            is_ascii = block.isascii()
            if not is_ascii:
                texts = texts.str.normalize("NFC") if self._before_0_10 else normalize_texts(texts)
            if b" " in block or not is_ascii:
                texts = texts.str.strip_chars(" ")
            # pandas writes whole numbers as `12.0` if their column has missing values.
            if b"." in block or not is_ascii:
                texts = texts.str.replace(r"^(-?\d+)\.0$", "${1}")
            hashes[count:] = hash_texts(texts, self._seeds[count:])
        hashes &= np.uint64((1 << self._bits) - 1)
        x[:, :-1], x[:, -1] = hashes.view(np.int64).T, 1 << self._bits
        return Samples(x, y, None if self._key is None else cells[self._key].str.strip_chars(" "))

    def _mark_rows(self, block: bytes) -> tuple[NDArray[np.bool_], NDArray[np.bool_]]:
        """Return masks of a block's lines that have values, and of those that become samples."""
        is_filled = find_rows(block, self.layout.separator)
        if not self._for_prediction or is_filled.all():
            return is_filled, is_filled
        separator = self.layout.separator.encode()  # a row of empty cells gets a prediction, too
        has_cells = np.array([separator in each for each in block.split(b"\n")[: len(is_filled)]])
        return is_filled, is_filled | has_cells

    def _split_with_polars(self, block: bytes, rows: int) -> list[pl.Series] | None:
        """Split a block into columns with polars.

        The result is None if polars rejects the block, or if a line may have the wrong number of cells.
        """
        separator, width = self.layout.separator, len(self.layout.names)
        text, has_quotes = np.frombuffer(block, np.uint8), b'"' in block
        separates = text == ord(separator)
        if has_quotes:
            is_quoted = np.logical_xor.accumulate(text == ord('"'))
            if is_quoted[text == LINE_FEED].any() or f'{separator} "'.encode() in block:
                return None
            separates &= ~is_quoted
        if np.count_nonzero(separates) != rows * (width - 1):  # polars refuses long rows, so that none is short
            return None
        numeric = {*self._numbers, self._label} - {self._key}
        for typed in (numeric, set()) if separator != ";" else (set(),):  # after semicolons, a point is ambiguous
            schema = {str(place): pl.Float64 if place in typed else pl.String for place in range(width)}
            try:
                frame = pl.read_csv(
                    block,
                    has_header=False,
                    separator=separator,
                    quote_char='"' if has_quotes else None,
                    schema=schema,
                    truncate_ragged_lines=False,
                )
            except pl.exceptions.PolarsError:
                continue
            return frame.get_columns() if len(frame) == rows else None
        return None

    def _split_line_by_line(self, block: bytes, lines: NDArray[np.int64]) -> list[pl.Series]:
        """Split a block into columns in Python, raising a `DataError` that names the first malformed line."""
        separator, width, rows = self.layout.separator, len(self.layout.names), []
        for line, raw in zip(lines.tolist(), block.split(b"\n"), strict=False):
            try:
                text = raw.decode()
            except UnicodeDecodeError as error:
                raise self._line_error(
                    line, f"is not UTF-8: byte {raw[error.start]:#04x}", "save it as UTF-8"
                ) from error
            cells = split_cells(text, separator)
            if text.count('"') % 2 and split_cells(f"{text}{separator}", separator)[-1]:
                raise self._line_error(line, "opens a quotation that it does not close", "write each row in one line")
            if len(cells) < width or any(cells[width:]):
                raise self._line_error(
                    line,
                    f"has {len(cells)} columns instead of {width}: {excerpt(text)}",
                    "correct or delete the line; put quotation marks around cells that contain the separator",
                )
            rows.append(cells[:width])
        return pl.DataFrame(rows, dict.fromkeys(map(str, range(width)), pl.String), orient="row").get_columns()

    def _read_labels(self, cells: pl.Series, place: int, lines: NDArray[np.int64]) -> NDArray[np.float32]:
        """Parse and validate a label column as 0 and 1; -1 also means no click."""
        refuse = self._make_refusal(cells, place, lines)
        values = self._to_floats(cells, _LABELS, refuse).to_numpy()
        refuse((values != 0) & (np.abs(values) != 1), "neither 0 nor 1", "correct or delete the line")
        return np.asarray(values == 1, np.float32)

    def _read_numbers(self, cells: pl.Series, place: int, lines: NDArray[np.int64]) -> NDArray[np.float64]:
        """Parse and validate a numeric column, with NaN for missing values."""
        refuse = self._make_refusal(cells, place, lines)
        parsed = self._to_floats(cells, dict.fromkeys(MISSING, np.nan), refuse)
        values: NDArray[np.float64] = parsed.to_numpy()
        wrong = np.isinf(values)
        if parsed is not cells:
            wrong |= (parsed.is_null() & cells.is_not_null()).to_numpy()
        refuse(wrong, "not a finite number", "correct the line, or name the column in `categories` of [task]")
        return values

    def _to_floats(self, cells: pl.Series, words: Mapping[str, float], refuse: Refusal) -> pl.Series:
        """Convert cells to floats, mapping lower-cased `words` to their values; any other text becomes null."""
        if cells.dtype != pl.String:
            return cells
        text = normalize_texts(cells).str.strip_chars()
        if self.layout.separator != ",":
            ambiguous = text.str.contains(_THOUSANDS % ("." if self.layout.separator == ";" else ","))
            refuse(
                ambiguous.fill_null(False).to_numpy(),
                "ambiguous: the mark may separate thousands or decimals",
                "save the file with commas between cells, decimal points and no marks between thousands",
            )
            text = text.str.replace(",", ".", literal=True)
        values = text.cast(pl.Float64, strict=False)
        if values.null_count() == text.null_count():
            return values
        return values.fill_null(text.str.to_lowercase().replace_strict(words, default=None, return_dtype=pl.Float64))

    def _make_refusal(self, cells: pl.Series, place: int, lines: NDArray[np.int64]) -> Refusal:
        """Return a function that raises a `DataError` for the first cell of this column that a mask marks as wrong."""

        def refuse(wrong: NDArray[np.bool_], what: str, hint: str) -> None:
            """Raise a `DataError` for the first cell marked in `wrong`; do nothing if none is marked."""
            if wrong.any():
                row = int(wrong.argmax())
                cell = excerpt(f"{cells[row]:g}" if isinstance(cells[row], float) else cells[row] or "")
                column = excerpt(self.layout.names[place])
                raise self._line_error(int(lines[row]), f"has {cell} as {column}, which is {what}", hint)

        return refuse

    def _line_error(self, line: int, wrong: str, hint: str) -> DataError:
        """Return a `DataError` that names the file and the line."""
        return DataError(f"`{self.layout.path}`: line {line} {wrong}", hint)


Refusal = Callable[[NDArray[np.bool_], str, str], None]
"""Raises a `DataError` for the first marked cell of a column, if there is one: (marks, what the cell is, hint)."""
