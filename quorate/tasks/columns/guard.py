"""Creates a data gate with its file readers, which the gate can't import itself because they import the gate."""

from __future__ import annotations

from contextlib import AbstractContextManager

from quorate.tasks.columns.site_files import list_site_files, read_site_file
from quorate.tasks.data_gate.gate import DataGate, Readers, enforce
from quorate.tasks.data_gate.rules import DataRules
from quorate.tasks.readers.sniffing import holds_table


def guard_data(rules: DataRules) -> AbstractContextManager[DataGate]:
    """Enforce a site's rules in all threads of this process while the context lasts.

    Built-in tasks ask the gate. For other code, an audit hook passes each file below the data folder through the gate
    when Python opens it for reading. The hook is a backstop against mistakes, and no sandbox. It does not see files
    that native libraries open (polars, pyarrow, safetensors, HDF5, SQLite, OpenCV), other processes, paths relative to
    a directory's descriptor, or listings of folders. It lets Python's source files pass.
    """
    return enforce(DataGate(rules, Readers(list_site_files, read_site_file, holds_table)))
