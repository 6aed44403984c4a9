"""Reads the sizes that a Parquet file declares in its footer, which polars does not expose before reading the data.

Source: Apache Parquet, `parquet.thrift`, structures `FileMetaData`, `SchemaElement`, `RowGroup` and `ColumnMetaData`;
Apache Thrift, "Thrift Compact protocol encoding".
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.tasks.readers import DAMAGED

_TRUE, _FALSE, _BYTE, _I16, _I32, _I64, _DOUBLE, _BINARY, _LIST, _SET, _MAP, _STRUCT = range(1, 13)


class DeclaredSizes(NamedTuple):
    """The size that a Parquet file declares for its decompressed contents.

    Args:
        rows: number of rows.
        decompressed: bytes of all pages of all columns.
    """

    rows: int
    decompressed: int


def read_sizes(path: Path, file: BinaryIO) -> DeclaredSizes:
    """Return the sizes in the footer of an open file, and rewind it.

    Raises:
        DataError: if there is no valid footer, or its columns are too many or nested too deeply.
    """
    size = file.seek(0, os.SEEK_END)
    file.seek(max(0, size - 8))
    end = file.read(8)
    length = int.from_bytes(end[:4], "little")
    if end[4:] != b"PAR1" or length > size - 12:
        raise DataError(f"`{path}` is not a valid Parquet file: it does not end with a footer", DAMAGED)
    file.seek(size - 8 - length)
    footer = _Footer(path, file.read(length))
    file.seek(0)
    try:
        return footer.read()
    except (IndexError, ValueError, RecursionError) as error:
        raise DataError(f"`{path}` is not a valid Parquet file: its footer can't be read", DAMAGED) from error


class _Footer:
    """A reader of Thrift's compact protocol that skips all fields but those with sizes."""

    def __init__(self, path: Path, content: bytes) -> None:
        """Start reading a Parquet footer's Thrift-encoded bytes at offset 0."""
        self._path, self._content, self._place = path, content, 0

    def read(self) -> DeclaredSizes:
        """Parse the footer, check its schema, and return the declared row count and decompressed size."""
        stated = rows = decompressed = 0
        for field in self._iter_fields({2: _LIST, 3: _I64, 4: _LIST}):
            if field == 2:
                self._check_schema()
            elif field == 3:
                stated = self._read_size()
            else:
                for _ in range(self._read_list_header()[0]):
                    group = self._read_row_group()
                    rows, decompressed = rows + group.rows, decompressed + group.decompressed
        return DeclaredSizes(max(stated, rows), decompressed)

    def _check_schema(self) -> None:
        """Check the tree of columns, which is stored depth first; polars would overflow its stack in a deep one."""
        unread = list[int]()  # children, on each level
        for _ in range(self._read_list_header()[0]):
            children = sum(self._read_size() for _ in self._iter_fields({5: _I32}))
            limits.require_columns(self._path, children)
            if unread:
                unread[-1] -= 1
            unread.append(children)
            if len(unread) > limits.NESTING:
                raise DataError(
                    f"`{self._path}` has a column with more than {limits.NESTING} levels", "save the table without it"
                )
            while unread and not unread[-1]:
                unread.pop()

    def _read_row_group(self) -> DeclaredSizes:
        """Parse one `RowGroup` structure, and return its row count and decompressed size."""
        rows = decompressed = 0
        for field in self._iter_fields({1: _LIST, 3: _I64}):
            if field == 3:
                rows = self._read_size()
                continue
            for _ in range(self._read_list_header()[0]):
                decompressed += sum(
                    self._read_size() for _ in self._iter_fields({3: _STRUCT}) for _ in self._iter_fields({6: _I64})
                )
        return DeclaredSizes(rows, decompressed)

    def _iter_fields(self, wanted: dict[int, int]) -> Iterator[int]:
        """Yield the IDs of a struct's `wanted` fields (ID -> type), and skip the others.

        The caller reads each value.
        """
        field = 0
        while head := self._read_byte():
            field, kind = field + (head >> 4) if head >> 4 else self._read_size(), head & 15
            if wanted.get(field) == kind:
                yield field
            elif kind not in (_TRUE, _FALSE):
                self._skip_value(kind)

    def _skip_value(self, kind: int) -> None:
        """Skip one value of the Thrift type `kind`."""
        if kind in (_I16, _I32, _I64):
            self._read_varint()
        elif kind in (_TRUE, _FALSE, _BYTE):
            self._read_byte()
        elif kind in (_DOUBLE, _BINARY):
            length = 8 if kind == _DOUBLE else self._read_varint()
            self._place += length
        elif kind in (_LIST, _SET):
            count, element = self._read_list_header()
            for _ in range(count):
                self._skip_value(element)
        elif kind == _STRUCT:
            list(self._iter_fields({}))
        else:
            raise ValueError(f"Parquet has no field of type {kind}")

    def _read_list_header(self) -> tuple[int, int]:
        """Read a list header, and return the number and the type of its elements."""
        head = self._read_byte()
        count = self._read_varint() if head >> 4 == 15 else head >> 4
        if count > len(self._content) - self._place:
            raise ValueError("a list is longer than the footer")
        return count, head & 15

    def _read_size(self) -> int:
        """Read a zigzag-encoded integer; raise `ValueError` if it is negative."""
        value, negative = divmod(self._read_varint(), 2)
        if negative:
            raise ValueError("a size is negative")
        return value

    def _read_varint(self) -> int:
        value = 0
        for shift in range(0, 70, 7):
            byte = self._read_byte()
            value |= (byte & 127) << shift
            if byte < 128:
                return value
        raise ValueError("an integer has more than 64 bits")

    def _read_byte(self) -> int:
        self._place += 1
        return self._content[self._place - 1]
