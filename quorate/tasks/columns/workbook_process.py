"""A script that reads one sheet of a workbook, within limits of memory and processor time.

calamine allocates all cells between the first and the last one of a sheet, copies a shared text into each cell, and
aborts its process if memory runs out. None of that shows in the size of a file, so it runs in a process of its own.
The script does not import the package `quorate`, so that it starts quickly.

Standard input is a line of JSON with the arguments of `main`, and then the workbook. Standard output is lines of JSON:
an object with `problem`, or with the sheet's name; then `[number, cells]` for each row that is not empty. A date is
`[days since 1970, text]`.
"""

from __future__ import annotations

import datetime
import io
import json
import resource
import runpy
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any
from xml.parsers.expat import ExpatError
from zipfile import BadZipFile

from python_calamine import CalamineError, CalamineWorkbook, PasswordError, SheetVisibleEnum, load_workbook


def main(sheet: str, memory: int, seconds: int, also_hidden: bool = False) -> None:
    """Read a workbook from stdin, and write `sheet` to stdout as JSON lines; "" selects the largest visible sheet."""
    for kind, limit in ((resource.RLIMIT_CORE, 0), (resource.RLIMIT_AS, memory), (resource.RLIMIT_CPU, seconds)):
        with suppress(ValueError, OSError):  # there is a lower limit already, or the system has none of this kind
            resource.setrlimit(kind, (limit, resource.getrlimit(kind)[1]))
    try:
        content = sys.stdin.buffer.read()
        with load_workbook(io.BytesIO(content)) as workbook:
            if not workbook.sheet_names or (sheet and sheet not in workbook.sheet_names):
                _write_json_line({"problem": "sheet", "sheets": workbook.sheet_names})
                return
            hidden = [each.name for each in workbook.sheets_metadata if each.visible != SheetVisibleEnum.Visible]
            hidden = [] if sheet or also_hidden else hidden
            names = [sheet] if sheet else [each for each in workbook.sheet_names if each not in hidden]
            if not names:
                _write_json_line({"problem": "hidden", "sheets": hidden})
                return
            name, others = _find_largest(workbook, names)
            rows = workbook.get_sheet_by_name(name).to_python(skip_empty_area=False)
        markup = runpy.run_path(str(Path(__file__).with_name("sheet_markup.py")))["inspect_sheet"](content, name)
    except PasswordError:
        _write_json_line({"problem": "password"})
    except (CalamineError, ExpatError, BadZipFile, KeyError, ValueError) as error:
        _write_json_line({"problem": "invalid", "reason": str(error)[:200]})
    else:
        size = {"height": len(rows), "width": len(rows[0]) if rows else 0}
        _write_json_line({"sheet": name, "others": others, "hidden": hidden, **size, **markup})
        for number, row in enumerate(rows):
            if row.count("") < len(row):
                _write_json_line([number, row])


def _find_largest(workbook: CalamineWorkbook, names: list[str]) -> tuple[str, list[str]]:
    """Return the name of the sheet with most cells, and those of the others that are not empty."""
    if len(names) == 1:
        return names[0], []
    sizes = {}
    for name in names:
        each = workbook.get_sheet_by_name(name)
        sizes[name] = each.height * each.width
        del each  # before the next one is read
    largest = max(sizes, key=lambda name: sizes[name])
    return largest, [name for name, size in sizes.items() if size and name != largest]


def _temporal_to_json(cell: Any) -> Any:
    """Convert a date to `[days since 1970, text]`, and a time or duration to text."""
    if isinstance(cell, datetime.datetime):
        return [(cell - datetime.datetime(1970, 1, 1)).total_seconds() / 86400, str(cell)]
    if isinstance(cell, datetime.date):
        return [float((cell - datetime.date(1970, 1, 1)).days), str(cell)]
    return str(cell)


_ENCODER = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), default=_temporal_to_json)


def _write_json_line(value: Any) -> None:
    """Write a value as one line of JSON to standard output."""
    sys.stdout.buffer.write(_ENCODER.encode(value).encode() + b"\n")


if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[2] / "core" / "parent_process.py"))["end_with_parent"]()
    main(**json.loads(sys.stdin.buffer.readline()))
