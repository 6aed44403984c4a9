"""Names for origins that stay the same from one run to the next, unlike their numbers."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

import numpy as np
from numpy.typing import NDArray

from quorate.tasks.data_gate.rules import fold_name

if TYPE_CHECKING:
    from polars import Series

ROW_BITS = 36
"""The bits of an origin that is no person which hold its row; the bits above are the number of its file."""
ChooseColumns = Callable[[Sequence[str]], Sequence[str]]
"""Returns those of a table's columns whose cells identify a row."""


class Cells(Protocol):
    """The cells of a table's column."""

    def as_text(self) -> Series:
        """Return the cells (n,) as text."""


class Identities:
    """What a data gate knows about its origins.

    Attributes:
        numbers: The number of each folded person id, or else of each file.
        paths: The real path of each file, by its number.
    """

    def __init__(self) -> None:
        self.numbers = dict[Hashable, int]()
        self.paths = dict[int, Path]()
        self._tables: dict[int, Mapping[str, Cells]] = {}
        self._row_hashes = dict[int, NDArray[np.uint64]]()

    def note_table(self, origin: int, columns: Mapping[str, Cells]) -> None:
        """Keep the cells of a table without person ids, given the origin of one of its rows."""
        self._tables[origin >> ROW_BITS] = {fold_name(name): cells for name, cells in columns.items()}
        self._row_hashes.clear()

    def hash_people(self, origins: NDArray[np.int64], key: bytes) -> NDArray[np.uint64]:
        """Return the keyed hashes (n,) of the person ids behind origins (n,); all blank ids have the same one."""
        names = ["", *map(str, self.numbers)]
        return _hash_texts((names[each + 1] for each in origins.clip(min=-1).tolist()), key)

    def hash_rows(self, origins: NDArray[np.int64], key: bytes, choose: ChooseColumns) -> NDArray[np.uint64]:
        """Return keyed hashes (n,) of origins (n,): of the cells of a table's row, or else of file and position."""
        if not self._row_hashes:
            seen = Counter[str]()
            for number, columns in self._tables.items():
                chosen = [columns[name] for name in choose(sorted(columns))]
                self._row_hashes[number] = _hash_texts(_name_rows(chosen, seen), key)
        files, rows = np.divmod(origins, 1 << ROW_BITS)
        hashes = np.zeros(len(origins), dtype=np.uint64)
        is_other = np.ones(len(origins), dtype=np.bool_)
        for number, known in self._row_hashes.items():
            is_in_table = (files == number) & (rows < len(known))
            hashes[is_in_table] = known[rows[is_in_table]]
            is_other &= ~is_in_table
        places = zip(files[is_other].tolist(), rows[is_other].tolist(), strict=True)
        hashes[is_other] = _hash_texts((f"{self.paths.get(file)}\0{row}" for file, row in places), key)
        return hashes


def _name_rows(columns: Sequence[Cells], seen: Counter[str]) -> Iterator[str]:
    """Yield a text for each row, whatever the recipe's `encoding` is; `seen` numbers equal rows."""
    import polars as pl

    texts = []
    for cells in columns:
        text = cells.as_text().str.replace_all(r"[^!-~]", "")
        number = text.str.replace(",", ".", literal=True).cast(pl.Float64, strict=False)
        texts.append(number.cast(pl.String).fill_null(text).fill_null(""))
    for row in pl.select(pl.concat_str(texts, separator=" ")).to_series():
        seen[row] += 1
        yield f"{row} {seen[row]}"


def _hash_texts(texts: Iterable[str], key: bytes) -> NDArray[np.uint64]:
    """Return a keyed hash of 64 bits for each text."""
    hashes = (hashlib.blake2s(each.encode(errors="replace"), key=key, digest_size=8).digest() for each in texts)
    return np.frombuffer(b"".join(hashes), dtype="<u8")
