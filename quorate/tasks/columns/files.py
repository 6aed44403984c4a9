"""Reads tables of all forms: text, workbooks, Parquet, and the files of Stata, SPSS and SAS."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO

import polars as pl

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.tasks.columns import _MOST_DAYS, MISSING, ByName, Cells, Table
from quorate.tasks.columns.data_rows import PARQUET, find_data_rows
from quorate.tasks.columns.delimited import read_delimited
from quorate.tasks.columns.layout import Locate, find_header
from quorate.tasks.columns.new_rows import LINE, is_reading_new_rows
from quorate.tasks.columns.readstat import FORMATS, read_labelled
from quorate.tasks.columns.spellings import normalize_cells
from quorate.tasks.columns.variables import Variable
from quorate.tasks.columns.workbooks import SUFFIXES, read_workbook
from quorate.tasks.columns.written import unambiguous_numbers
from quorate.tasks.readers import DAMAGED, open_file, out_of_memory

_DECIMAL_DIGITS = 38  # the most that polars reads
_LEFT_OUT = f"left out: lists, objects, binary values and decimals of over {_DECIMAL_DIGITS} digits are not read"
_MANY = 1 << 14  # rows that show whether a column has few different texts


def read(
    path: Path,
    encoding: str = "",
    sheet: str = "",
    header: Sequence[str] = (),
    is_code: Callable[[str], bool] = lambda name: False,
) -> Table:
    """Read a table, without blank rows, rows that repeat the header, and totals and notes below it.

    Args:
        encoding: the encoding of a text file; "": detect it.
        sheet: the workbook sheet to read; "": the largest visible one.
        header: the names of all columns, in their order, if the file may have none.
        is_code: predicate on a column's name that says whether its cells are taken literally, as keys are; then only
            empty cells are missing values.

    Raises:
        DataError: if it can't be read, is beyond the limits, or has no rows.
    """
    with report_failures(path):
        return keep_table_rows(read_cells(path, encoding, sheet, header, is_code), is_code)


@contextmanager
def report_failures(path: Path) -> Iterator[None]:
    """Convert a `MemoryError` or a polars panic, which lack of memory can also cause, into a `DataError`."""
    try:
        yield
    except MemoryError as error:
        raise out_of_memory(path) from error
    except pl.exceptions.PanicException as error:  # its text may quote cells
        raise DataError(
            f"`{path}` can't be read: polars failed on it, perhaps for lack of memory",
            "split the file, or save it again in another format",
        ) from error


def read_cells(
    path: Path,
    encoding: str,
    sheet: str,
    header: Sequence[str],
    is_code: Callable[[str], bool],
    locate: Locate = find_header,
) -> Table:
    """Read all rows below the header of a table; see `read`.

    Args:
        locate: finds the header of a workbook's sheet.
    """
    if is_delimited(path):
        return read_delimited(path, encoding, header)
    if path.suffix.lower() in SUFFIXES:
        return read_workbook(path, sheet, header, locate)
    if path.suffix.lower() in FORMATS:
        return read_labelled(path, encoding)
    return _read_parquet(path, is_code)


def is_delimited(path: Path) -> bool:
    """Return whether a table is read as a file of text."""
    return path.suffix.lower() not in (*SUFFIXES, *FORMATS, *PARQUET)


def keep_table_rows(table: Table, is_code: Callable[[str], bool]) -> Table:
    """Drop blank rows, repeated headers, totals and notes from a table; raise `DataError` if no row is left."""
    table = _drop_non_data_rows(table, is_code)
    if not len(table):
        raise DataError(f"`{table.path}` has a header, but no rows", "save the table again, with its rows")
    return table


def _read_parquet(path: Path, is_code: Callable[[str], bool]) -> Table:
    """Read a Parquet file as a `Table`; integer columns for which `is_code` holds become text."""
    try:
        with open_file(path) as file:
            found = _read_columns(path, file)
    except (pl.exceptions.PolarsError, pl.exceptions.PanicException) as error:
        raise DataError(f"`{path}` is not a valid Parquet file: {str(error)[:200]}", DAMAGED) from error
    columns = {
        name: Cells(each.cast(pl.String))
        if each.dtype.is_integer() and is_code(name)
        else _parquet_column_to_cells(each)
        for name, each in found.items()
    }
    variables = dict[str, Variable]()
    for name, each in found.items():
        if each.dtype == pl.Binary:
            variables[name] = Variable(notes=[_LEFT_OUT])
        elif isinstance(each.dtype, pl.Enum):
            variables[name] = Variable(levels=each.dtype.categories.to_list())
        elif each.dtype.is_temporal() and int(columns[name].present().sum()) < each.count():
            variables[name] = Variable(notes=["read dates or durations that stand for infinity as missing"])
    table = Table(path, ByName(columns), lambda row: row + 1, ".", _variables=variables)
    if any(each.dtype in (pl.Duration, pl.Time) for each in found.values()):
        table.notes.append("read durations and times of day as numbers of days")
    return table


def read_nested(path: Path) -> pl.DataFrame:
    """Read a Parquet or Arrow file with its lists and objects. Dates and times become numbers.

    Raises:
        DataError: if it can't be read, or is beyond the limits.
    """
    is_arrow = path.suffix.lower() == ".arrow"
    try:
        with open_file(path) as file:
            if is_arrow:
                frame = _read_arrow(path, file)
            else:
                _require_parquet_sizes(path, file)
                frame = pl.read_parquet(file)
            limits.require_table(
                path, frame.height, frame.width, sum(_count_text_bytes(each.alias("")) for each in frame)
            )
            return pl.DataFrame([each.to_physical() if each.dtype.is_temporal() else each for each in frame])
    except (pl.exceptions.PolarsError, pl.exceptions.PanicException) as error:
        kind = "Arrow" if is_arrow else "Parquet"
        raise DataError(f"`{path}` is not a valid {kind} file: {str(error)[:200]}", DAMAGED) from error


def _read_arrow(path: Path, file: BinaryIO) -> pl.DataFrame:
    """Read an Arrow IPC file or stream as a DataFrame, after checking that it fits in memory."""
    limits.require_memory(f"`{path}`", 2 * path.stat().st_size)
    content = file.read()
    try:
        return pl.read_ipc(content) if content.startswith(b"ARROW1") else pl.read_ipc_stream(content)
    except OSError as error:  # of polars, for a file that ends too early
        raise pl.exceptions.ComputeError(str(error)) from error


def _require_parquet_sizes(path: Path, file: BinaryIO) -> Mapping[str, pl.DataType]:
    """Check a Parquet file's declared sizes against the limits, rewind it, and return its schema."""
    rows, decompressed = _read_parquet_sizes(path, file)
    limits.require_expansion(path, decompressed, file.seek(0, os.SEEK_END))
    file.seek(0)
    # polars would panic at a time zone such as `+05:30`. Timestamps are stored in UTC, so the zone is not needed.
    os.environ.setdefault("POLARS_IGNORE_TIMEZONE_PARSE_ERROR", "1")
    try:
        schema = pl.read_parquet_schema(file)
    except pl.exceptions.PanicException as error:
        raise DataError(
            f"`{path}` is not a valid Parquet file, or has a type that polars lacks, such as Arrow's list view",
            "save it again without such columns",
        ) from error
    limits.require_table(path, rows, len(schema))
    file.seek(0)
    return schema


def _read_parquet_sizes(path: Path, file: BinaryIO) -> tuple[int, int]:
    """Return the rows and the decompressed bytes that a Parquet file's footer declares, which polars does not tell.

    pyarrow also refuses a schema that is nested so deeply that polars would overflow its stack.
    """
    import pyarrow
    import pyarrow.parquet

    try:
        footer = pyarrow.parquet.read_metadata(file)
        groups = [footer.row_group(each) for each in range(footer.num_row_groups)]
        rows = [group.num_rows for group in groups]
        # Not the sum of the columns' sizes: `group.column` aborts the process if its part of the footer is damaged.
        sizes = [group.total_byte_size for group in groups]
    except (pyarrow.ArrowException, OSError, ValueError) as error:
        raise DataError(f"`{path}` is not a valid Parquet file: {str(error)[:200]}", DAMAGED) from error
    if min([footer.num_rows, *rows, *sizes]) < 0:  # which would offset the others
        raise DataError(f"`{path}` is not a valid Parquet file: its footer has a negative size", DAMAGED)
    return max(footer.num_rows, sum(rows)), sum(sizes)


def _read_columns(path: Path, file: BinaryIO) -> dict[str, pl.Series]:
    """Read a Parquet file's columns after checking the limits; nested and binary columns are returned as all null."""
    schema = _require_parquet_sizes(path, file)
    plain = [place for place, dtype in enumerate(schema.values()) if _is_plain(dtype)]
    if not plain:
        raise DataError(f"`{path}` has no column of numbers, dates or texts", "save the table with such columns")
    frame = pl.read_parquet(file) if len(plain) == len(schema) else pl.read_parquet(file, columns=plain)
    found = {each.name: each.alias("") for each in frame}  # polars would take a name like `^a$` for a pattern
    found = {name: each.ext.storage() if hasattr(each.dtype, "ext_storage") else each for name, each in found.items()}
    limits.require_table(path, len(frame), len(schema), sum(map(_count_text_bytes, found.values())))
    empty = pl.Series(dtype=pl.Binary).clear(len(frame))
    return {name: found.get(name, empty) for name in schema}


def _is_plain(dtype: pl.DataType) -> bool:
    """Return whether a column of this type can be read as numbers, dates or texts."""
    if hasattr(dtype, "ext_storage"):  # an extension type of Arrow, for which early versions of polars have no class
        return _is_plain(dtype.ext_storage())
    if isinstance(dtype, pl.Decimal):
        return (dtype.precision or 0) <= _DECIMAL_DIGITS
    return not dtype.is_nested() and dtype != pl.Binary


def _count_text_bytes(column: pl.Series) -> int:
    """Return the bytes that a column's texts will need once equal cells no longer share their memory."""
    if column.dtype == pl.String:
        return int(column.str.len_bytes().cast(pl.Int64).sum())
    if not isinstance(column.dtype, pl.Categorical | pl.Enum):
        return 0
    texts, counts = column.value_counts()
    return int((texts.cast(pl.String).str.len_bytes().cast(pl.Int64) * counts).sum())


def _parquet_column_to_cells(column: pl.Series) -> Cells:
    """Convert a typed Parquet column to `Cells`: numbers, dates or text. Durations and times become days."""
    empty = pl.Series(dtype=pl.String).clear(len(column))
    if column.dtype.is_numeric():
        return Cells(empty, column.cast(pl.Float64).fill_nan(None))
    if column.dtype == pl.Duration:
        return Cells(empty, column.dt.total_microseconds() / 86_400_000_000)
    if column.dtype == pl.Time:  # stored as nanoseconds since midnight
        return Cells(empty, column.to_physical() / 86_400_000_000_000)
    if column.dtype.is_temporal():
        days = column.cast(pl.Datetime("us"), strict=False).cast(pl.Int64) / 86_400_000_000
        return Cells(empty, None, days.set((days.abs() > _MOST_DAYS).fill_null(False), None))
    if column.dtype == pl.Binary:
        return Cells(empty)
    return Cells(column.cast(pl.String))


def _drop_non_data_rows(table: Table, is_code: Callable[[str], bool]) -> Table:
    """Clean the cells; drop blank rows, repeated headers, trailing totals and notes, and empty unnamed columns."""
    cleaned = {
        name: _clean_cells(table.columns.pop(name), is_code(name) or bool(table._get_variable(name).labels))
        for name in list(table.columns)
    }  # popped, because numbers stored as text take much memory
    columns = ByName[Cells](
        {name: each for name, each in cleaned.items() if not name.startswith("column ") or each.present().any()}
    )
    if not columns:
        return table
    cleaned_table = replace(table, columns=columns)
    kept, left_out = find_data_rows(cleaned_table)
    notes = [*table.notes, *left_out]
    if len(kept) < len(cleaned_table):
        columns = ByName({name: each.take(kept) for name, each in columns.items()})
    if is_reading_new_rows() and len(kept) and (table._has_gaps or kept[-1] >= len(kept)):
        columns.setdefault(LINE, Cells(pl.Series([str(table.place(row)) for row in kept])))
    origins = None if table.origins is None else table.origins[kept.cast(pl.Int64).to_torch()]
    return replace(table, columns=columns, place=lambda row: table.place(int(kept[row])), notes=notes, origins=origins)


def clean_codes(cells: Cells) -> Cells:
    """Detect missing values in a categorical column that was read literally; a code such as `250.0` stays as it is.

    If all codes are integers, and the file mixes notations such as `1` and `1.0`, all codes lose their decimals.
    """
    text = clean_texts(cells.text)
    markers, names = cells.text.set(text.is_not_null(), None), text.drop_nulls().unique()
    if names.str.contains(r"^-?\d+(\.0)?$").all() and names.str.strip_suffix(".0").n_unique() < len(names):
        text = text.str.strip_suffix(".0")
    return Cells(text, cells.numbers, cells.dates, markers if markers.null_count() < len(markers) else None)


def _clean_cells(cells: Cells, is_code: bool) -> Cells:
    """Apply `_parse_cells`, and keep the original missing-value markers, which may turn out to be categories."""
    found = _parse_cells(cells, is_code)
    lost = cells.text.is_not_null() & ~found.present()
    if is_code or not lost.any():
        return found
    markers = cells.text.set(~lost, None).str.strip_chars().replace("", None)
    return found if markers.null_count() == len(markers) else replace(found, markers=markers)


def _parse_cells(cells: Cells, is_code: bool) -> Cells:
    """Strip whitespace from the cells, and replace missing-value markers by null.

    Unambiguous numbers are parsed, unless the column holds codes.
    """
    if is_code:
        text = cells.text.str.strip_chars()
        return Cells(text.set((text == "").fill_null(False), None), cells.numbers, cells.dates)
    if cells.numbers is None and cells.dates is None and (numbers := unambiguous_numbers(cells.text)) is not None:
        return Cells(cells.text.clear(len(numbers)), numbers)
    if not _has_low_cardinality(text := cells.text):
        return Cells(clean_texts(text), cells.numbers, cells.dates)
    different = text.drop_nulls().unique(maintain_order=True)
    found = clean_texts(different)
    names = pl.Enum(found.drop_nulls().unique(maintain_order=True))
    return Cells(found.cast(names).gather(text.cast(pl.Enum(different)).to_physical()), cells.numbers, cells.dates)


def _has_low_cardinality(text: pl.Series) -> bool:
    """Return whether most texts of a long column occur many times."""
    return len(text) > _MANY and 4 * text.head(_MANY).n_unique() < _MANY


def clean_texts(text: pl.Series) -> pl.Series:
    """Strip whitespace from the texts, and replace missing-value markers such as `NA` by null."""
    text = text.str.strip_chars()
    missing = normalize_cells(text).str.contains(MISSING).fill_null(False)
    return text.set(missing, None) if missing.any() else text
