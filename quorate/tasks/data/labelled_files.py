"""Lists files with their class labels, given either by a folder per class or by a table."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import polars as pl

from quorate.core.errors import DataError, MissingFile, suggestion
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.spellings import merge_spellings
from quorate.tasks.columns.tables import Rows, read_rows
from quorate.tasks.data_gate import get_gate
from quorate.tasks.readers import require_folder
from quorate.tasks.readers.old_reading import is_old_reading


class LabelledFiles(NamedTuple):
    """Files and their classes.

    Args:
        paths: paths of the files, which may not exist.
        labels: (n,), the class name of each file.
        notes: remarks on what was assumed or left out.
    """

    paths: list[Path]
    labels: Column
    notes: list[str]


def list_class_folders(data: Path | None, folder: str, suffixes: Sequence[str]) -> LabelledFiles:
    """List the files below a folder that has one subfolder per class, labelled by the subfolder's name.

    Args:
        suffixes: the accepted file suffixes, in lower case.

    Raises:
        DataError: if there is no such folder, or it holds no such files in folders.
        DataRefused: if a site's rules forbid one of the files.
    """
    root, gate = require_folder(data) / folder, get_gate()
    if not root.is_dir():
        if gate is not None:
            gate.require_file(root, folder)
        others = [each.name for each in require_folder(data).iterdir() if each.is_dir()]
        raise MissingFile(f"there is no folder `{root}`", suggestion(folder, others))
    found = [
        (each, inside.name)
        for inside in sorted(root.iterdir())
        if inside.is_dir() and not inside.name.startswith(".")
        for each in sorted(inside.rglob("*"))
        if each.suffix.lower() in suffixes and not each.name.startswith(".")
    ]
    if gate is not None:
        gate.require_listing(root, [path for path, _ in found], folder or ".")
    if not found:
        raise DataError(
            f"`{root}` has no folders with files such as `x{suffixes[0]}`",
            "put the files of each class into a folder with its name, or name a table of files and labels as `file`",
        )
    labels = pl.Series("folder", [label for _, label in found])
    # Folders `A` and `a` are two classes, as in EMNIST; those whose names only look the same are one.
    labels, note = (labels, "") if is_old_reading() else merge_spellings(labels, exact=True)
    paths = [path for path, _ in found]
    origins = None if gate is None else gate.number_files(paths)
    return LabelledFiles(paths, Column("folder", "category", labels, note=note, origins=origins), [])


def list_unlabelled(path: Path, suffixes: Sequence[str]) -> tuple[Path, list[Path]]:
    """Return a root folder and the relative paths of the matching files below it; for a file, its folder and name.

    Raises:
        DataError: if there is no such file or folder.
        DataRefused: if a site's rules forbid one of the files.
    """
    root, found = (path, sorted(path.rglob("*"))) if path.is_dir() else (path.parent, [path])
    names = [each.relative_to(root) for each in found if each.suffix.lower() in suffixes and not each.is_dir()]
    names = [each for each in names if not any(part.startswith(".") for part in each.parts)]
    if (gate := get_gate()) is not None:
        gate.require_listing(root, [root / each for each in names], path.name)
    if not path.exists():
        raise DataError(f"there is no file or folder `{path}`")
    return root, names


def list_files_from_table(
    data: Path | None, file: str | Sequence[str], path: str, target: str, folder: str, classes: Sequence[str] = ()
) -> LabelledFiles:
    """Read a table of file names and class labels, and return the labelled files.

    Args:
        file: the table, below the data folder.
        path: the column of the files' names.
        target: the column of their classes.
        folder: the folder of the files, relative to the data folder; "": the data folder itself.
        classes: the class names, if they are known; these are never read as missing values.

    Raises:
        DataError: if the table can't be read, or has no such columns.
    """
    rows, root = read_rows(data, file, texts=[path]), require_folder(data) / folder
    if classes:
        rows.columns[rows.columns.resolve_name(target)] = rows.columns[target].with_categories(classes)
    names, labels, notes = extract_texts_and_labels(rows, path, target)
    return LabelledFiles([root / (name or "") for name in names], labels, notes)


def extract_texts_and_labels(rows: Rows, column: str, target: str) -> tuple[list[str | None], Column, list[str]]:
    """Return a table's text column, its label column (null where the text is missing), and notes.

    Raises:
        DataError: if there are no such columns.
    """
    texts, labels = rows.columns[column].values.cast(pl.String), rows.columns[target]
    markers = None if labels.markers is None else labels.markers.set(texts.is_null(), None)
    labels = replace(labels, values=labels.values.set(texts.is_null(), None), markers=markers)
    missing = labels.values.null_count()
    more = [f"left out {missing:,} rows without `{column}` or `{target}`"] if missing else []
    return texts.to_list(), labels, [*rows.notes, *more]
