"""A script that reads a file of Stata, SPSS or SAS with pyreadstat, within limits of memory and processor time.

ReadStat is a C library that a damaged file can crash, so it runs in a process of its own, like `workbook_process`.

Standard input is a line of JSON with the arguments of `main`, and then the file. Standard output is a line of JSON with
`problem`, or with the table's size. For each column, a line of JSON follows, and then its numbers as float64, if any.
"""

from __future__ import annotations

import codecs
import io
import json
import math
import os
import re
import resource
import runpy
import sys
from array import array
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

_BYTES = "ISO-8859-1"  # one character for each byte, so that texts can be decoded later


class _Decoder(NamedTuple):
    """Decodes each column on its own, so that a column that a site forbids has no effect on the others.

    Args:
        is_raw: Whether the file was read as `_BYTES`.
        declared: The encoding that the file names, or "".
        given: The encoding that the user names, or "".
    """

    is_raw: bool
    declared: str
    given: str

    def decode(self, values: Sequence[Any]) -> tuple[dict[str, str], str]:
        """Return the decoded form of the texts among the values that need one, and a note if it is uncertain."""
        if not self.is_raw:
            return {}, ""
        # ReadStat doesn't convert Stata's long strings, which may therefore be decoded already.
        texts = [each for each in set(values) if isinstance(each, str) and "\x7f" < max(each, default="") <= "\xff"]
        if not texts:
            return {}, ""
        for encoding in filter(None, (self.declared, self.given, "utf-8")):
            with suppress(LookupError, UnicodeError):
                decoder = codecs.getincrementaldecoder(encoding)  # a column's width may have cut the last character
                found = {each: decoder().decode(each.encode(_BYTES)) for each in texts}
                if not all(map(str.isascii, found.values())):
                    return found, ""
        found = {each: each.encode(_BYTES).decode("cp1252", "backslashreplace") for each in texts}
        return found, "read as Windows-1252; if letters are wrong, name the file's `encoding`, such as cp1250"


def main(reader: str, encoding: str, memory: int, seconds: int, cells: int) -> None:
    """Read a file from stdin, and write its columns to stdout.

    Args:
        reader: The name of a function of pyreadstat.
        cells: The most cells that a table may have; of a larger one, only the size is written.
    """
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # each of NumPy's threads would reserve memory
    import pyreadstat

    for kind, limit in ((resource.RLIMIT_CORE, 0), (resource.RLIMIT_AS, memory), (resource.RLIMIT_CPU, seconds)):
        with suppress(ValueError, OSError):  # there is a lower limit already, or the system has none of this kind
            resource.setrlimit(kind, (limit, resource.getrlimit(kind)[1]))
    failures = (pyreadstat.ReadstatError, pyreadstat.PyreadstatError, ValueError, OverflowError)
    try:
        content = sys.stdin.buffer.read()
        read = partial(_read, getattr(pyreadstat, reader), content)
        is_catalog = reader == "read_sas7bcat"
        read_header = read if is_catalog else partial(read, metadataonly=True)
        declared = "utf-8" if re.match(rb"<stata_dta>.{17}(?!117)", content) else ""
        try:
            _, header = read_header()
            declared = declared or header.file_encoding or ""
        except failures:
            _, header = read_header(encoding=_BYTES)
        if not is_catalog:
            if (header.number_rows or 0) * (header.number_columns + 1) > cells:
                _write_json_line({"rows": header.number_rows, "columns": header.number_columns})
                return
            read = partial(read, disable_datetime_conversion=True)  # it knows only some of the formats of dates
            if reader != "read_xport":
                read = partial(read, user_missing=True)
        found = None
        if declared:
            with suppress(*failures):
                found = read()
        decoder = _Decoder(found is None, declared, encoding)
        columns, metadata = found or read(encoding=_BYTES)
        if is_catalog:
            _write_catalog(metadata, decoder)
        else:
            _write_table(columns, metadata, decoder)
    except MemoryError:
        sys.exit("MemoryError")
    except UnicodeError:  # its text quotes a cell
        _write_json_line({"problem": "it has a text that is not UTF-8, and can't be converted"})
    except failures as error:
        _write_json_line({"problem": str(error)[:200]})


def _read(function: Callable[..., Any], content: bytes, **options: Any) -> Any:
    """Return the columns of a file as lists, and its metadata."""
    return function(io.BytesIO(content), output_format="dict", **options)


def _write_catalog(metadata: Any, decoder: _Decoder) -> None:
    """Write the value labels of each format in a SAS catalog."""
    formats = {}
    for name, labels in metadata.value_labels.items():
        decoded, _ = decoder.decode([*labels, *labels.values()])
        formats[name] = [[decoded.get(each, each) for each in pair] for pair in labels.items()]
    _write_json_line({"formats": formats})


def _write_table(columns: dict[str, list[Any]], metadata: Any, decoder: _Decoder) -> None:
    """Write the size of a table, and its columns."""
    if any(len(each) != metadata.number_rows for each in columns.values()):
        raise ValueError("it has fewer rows than its header states")
    if not all(columns):
        raise ValueError("a column has no name")
    row_bytes = sum(metadata.variable_storage_width.values())
    _write_json_line({"rows": metadata.number_rows, "columns": len(columns), "row_bytes": row_bytes})
    for name, values in columns.items():
        _write_column(name, values, metadata, decoder)


def _write_column(name: str, values: list[Any], metadata: Any, decoder: _Decoder) -> None:
    """Write a column's metadata and cells."""
    storage = metadata.readstat_variable_types[name]
    texts = values if storage == "string" else []
    title = metadata.column_names_to_labels[name] or ""
    labels = metadata.variable_value_labels.get(name, {})
    ranges = [(each["lo"], each["hi"]) for each in metadata.missing_ranges.get(name, ())]
    decoded, note = decoder.decode([title, *labels, *labels.values(), *texts, *(low for low, _ in ranges)])
    # A recipe's `encoding` must not change a name that is certain: a site's rules go by it.
    names, doubt = decoder._replace(given="").decode([name])
    if doubt:
        names, _ = decoder.decode([name])
    column = {
        "name": names.get(name, name),
        "raw_name": name.encode(_BYTES).decode("utf-8", "surrogateescape") if doubt else "",
        "title": decoded.get(title, title),
        "storage": storage,
        "format": metadata.original_variable_types[name] or "",
        "labels": [[decoded.get(each, each) for each in pair] for pair in labels.items()],
        "missing": [[decoded.get(each, each) for each in pair] for pair in ranges],
        "names_labels": name in metadata.variable_to_label,
        "has_tags": name in metadata.missing_user_values,
        "note": note,
        "texts": [decoded.get(each, each) for each in texts] if decoded else texts,
    }
    _write_json_line(column)
    if storage != "string":  # an extended missing value, such as `.a`, is a letter
        numbers = [math.nan if each is None or isinstance(each, str) else each for each in values]
        sys.stdout.buffer.write(array("d", numbers))


def _write_json_line(value: Any) -> None:
    """Write a value as one line of JSON to standard output."""
    sys.stdout.buffer.write(json.dumps(value).encode() + b"\n")


if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[2] / "core" / "parent_process.py"))["end_with_parent"]()
    main(**json.loads(sys.stdin.buffer.readline()))
