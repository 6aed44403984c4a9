"""Finds what calamine does not report about a sheet: hidden rows and columns, and uncomputed formulas.

`workbook_process` runs this file, so it does not import the package `quorate` either. It reads the XML of `.xlsx`,
`.xlsm` and `.ods`; the binary formats have no such facts.
"""

from __future__ import annotations

import io
import posixpath
import re
import zipfile
from collections.abc import Callable
from typing import Any
from xml.parsers import expat

_CHUNK = 1 << 20
_OF_INTEREST = re.compile(rb"""hidden=["'][1t]|[<:]f[ >/]|visibility=|:formula=""")
_TRUE = ("1", "true")


def inspect_sheet(content: bytes, sheet: str) -> dict[str, Any]:
    """Return a workbook sheet's hidden rows, hidden columns and uncomputed formulas; all positions count from 0.

    Keys:
        hidden_rows, hidden_columns: Pairs of the first position and the one after the last.
        uncomputed: Pairs of row and column of the formulas that have no stored value.
    """
    found: dict[str, Any] = {"hidden_rows": [], "hidden_columns": [], "uncomputed": []}
    if zipfile.is_zipfile(io.BytesIO(content)):
        with zipfile.ZipFile(io.BytesIO(content)) as archive:
            if "xl/workbook.xml" in archive.namelist():
                _inspect_xlsx(archive, sheet, found)
            elif "content.xml" in archive.namelist() and _may_have_hidden_or_formulas(archive, "content.xml"):
                _inspect_ods(archive, sheet, found)
    return found


def _may_have_hidden_or_formulas(archive: zipfile.ZipFile, name: str) -> bool:
    """Return whether an archive member may have hidden cells or formulas, by a search much faster than parsing."""
    with archive.open(name) as file:
        last = b""
        while chunk := file.read(_CHUNK):
            if _OF_INTEREST.search(last + chunk):
                return True
            last = chunk[-16:]
    return False


def _parse_xml_member(
    archive: zipfile.ZipFile,
    name: str,
    start: Callable[[str, dict[str, str]], None],
    end: Callable[[str], None] | None = None,
    text: Callable[[str], None] | None = None,
) -> None:
    """Stream-parse an archive member's XML, calling the handlers with tags stripped of their namespace prefix."""
    parser = expat.ParserCreate()
    parser.StartElementHandler = lambda tag, attributes: start(tag.rpartition(":")[2], attributes)
    if end is not None:
        parser.EndElementHandler = lambda tag: end(tag.rpartition(":")[2])
    parser.CharacterDataHandler = text
    with archive.open(name) as file:
        parser.ParseFile(file)


def _find_member(archive: zipfile.ZipFile, sheet: str) -> tuple[str, bool]:
    """Return the archive member with a sheet's cells, and whether the workbook requests recalculation on load."""
    elements = list[tuple[str, dict[str, str]]]()
    for name in ("xl/workbook.xml", "xl/_rels/workbook.xml.rels"):
        _parse_xml_member(archive, name, lambda tag, attributes: elements.append((tag, attributes)))
    own = next((each for tag, each in elements if tag == "sheet" and each.get("name") == sheet), {})
    ids = [value for key, value in own.items() if key.endswith(":id")]
    target = next((each["Target"] for tag, each in elements if tag == "Relationship" and each.get("Id") in ids), "")
    is_stale = any(tag == "calcPr" and each.get("fullCalcOnLoad") in _TRUE for tag, each in elements)
    return posixpath.normpath(posixpath.join("/xl", target)).lstrip("/"), is_stale


def _inspect_xlsx(archive: zipfile.ZipFile, sheet: str, found: dict[str, Any]) -> None:
    """Add an .xlsx sheet's hidden rows, hidden columns and uncomputed formulas to `found`."""
    member, is_stale = _find_member(archive, sheet)
    if member not in archive.namelist() or not _may_have_hidden_or_formulas(archive, member):
        return
    row, column, kind, value, is_formula, in_value = -1, -1, "", "", False, False
    zeros, has_results = list[tuple[int, int]](), False

    def on_start_tag(tag: str, attributes: dict[str, str]) -> None:
        """Track the current cell and whether it has a formula, and record hidden rows and columns."""
        nonlocal row, column, kind, value, is_formula, in_value
        if tag == "c":
            column = _column_index(attributes["r"]) if "r" in attributes else column + 1
            kind, value, is_formula = attributes.get("t", ""), "", False
        elif tag == "v":
            in_value = True
        elif tag == "f":
            is_formula = True
        elif tag == "row":
            row, column = int(attributes.get("r", row + 2)) - 1, -1
            if attributes.get("hidden") in _TRUE:
                found["hidden_rows"].append((row, row + 1))
        elif tag == "col" and attributes.get("hidden") in _TRUE:
            found["hidden_columns"].append((int(attributes["min"]) - 1, int(attributes["max"])))

    def on_end_tag(tag: str) -> None:
        """At the end of a formula cell, record whether its result is missing, zero or another value."""
        nonlocal in_value, has_results
        in_value = False
        if tag == "c" and is_formula:
            if not value and kind not in ("str", "inlineStr"):  # else the result is an empty text
                found["uncomputed"].append((row, column))
            elif value == "0":
                zeros.append((row, column))
            else:
                has_results = True

    def on_text(data: str) -> None:
        """Append text inside a `<v>` element to the current cell's value."""
        nonlocal value
        value += data if in_value else ""

    _parse_xml_member(archive, member, on_start_tag, on_end_tag, on_text)
    if is_stale and not has_results:  # XlsxWriter stores 0 as the result of every formula
        found["uncomputed"] += zeros


def _column_index(reference: str) -> int:
    """Return the 0-based column index of a cell reference such as `AB12`."""
    number = 0
    for letter in reference.rstrip("0123456789").upper():
        number = 26 * number + ord(letter) - ord("A") + 1
    return number - 1


def _inspect_ods(archive: zipfile.ZipFile, sheet: str, found: dict[str, Any]) -> None:
    """Add an .ods sheet's hidden rows, hidden columns and uncomputed formulas to `found`."""
    is_inside, row, next_row, column, next_column = False, 0, 0, 0, 0
    formula: tuple[int, int] | None = None  # without a value so far

    def on_start_tag(tag: str, attributes: dict[str, str]) -> None:
        """Track the position in the chosen sheet, record hidden rows and columns, and note valueless formulas."""
        nonlocal is_inside, row, next_row, column, next_column, formula
        if tag == "table":
            is_inside = attributes.get("table:name") == sheet
        if not is_inside:
            return
        is_hidden = attributes.get("table:visibility", "visible") != "visible"
        columns = int(attributes.get("table:number-columns-repeated", 1))
        if tag == "table-column":
            found["hidden_columns"] += [(next_column, next_column + columns)] * is_hidden
            next_column += columns
        elif tag == "table-row":
            row, next_row, column = next_row, next_row + int(attributes.get("table:number-rows-repeated", 1)), 0
            found["hidden_rows"] += [(row, next_row)] * is_hidden
        elif tag in ("table-cell", "covered-table-cell"):
            formula = (row, column) if "table:formula" in attributes and "office:value-type" not in attributes else None
            column += columns
        elif tag == "p":  # the result is an empty text
            formula = None

    def on_end_tag(tag: str) -> None:
        """At the end of a cell, record its position if it has a formula without a result."""
        if is_inside and tag == "table-cell" and formula is not None:
            found["uncomputed"].append(formula)

    _parse_xml_member(archive, "content.xml", on_start_tag, on_end_tag)
