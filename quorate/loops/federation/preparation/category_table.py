"""An invertible Bloom lookup table of encrypted categories; the sum of the parties' tables has their total counts.

Each entry is added to one cell in each of four rows. A cell has the entry's people, its rows, and the people times each
32 bits of its token. A cell with a single entry shows its token, which is then subtracted from the other three.

Source: Goodrich and Mitzenmacher, "Invertible Bloom lookup tables", Allerton 2011.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Mapping

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

from quorate.loops.columns.exact import LONGEST_CATEGORY
from quorate.loops.columns.terms import MOST_CATEGORIES, Category, Count, Words, make_size_error
from quorate.network.frames import MalformedMessage

_PLAIN = struct.Struct(f"<H{LONGEST_CATEGORY + 1}p")
_SEALED = _PLAIN.size + 16
_CHECK = 8  # bytes that tell a token from a mixture of several
_TOKEN = _SEALED + _CHECK
_CELL = 2 + _TOKEN // 4
_ROWS = 4
_SPARE = 512  # cells of a row, so that two of a few entries share all cells in under one of 10^5 tables
_FREQUENT = struct.Struct(f"<{_SEALED}sQ")


def _hash(sealed: bytes) -> bytes:
    return hashlib.sha256(sealed).digest()


def _find_cells(sealed: bytes, width: int) -> tuple[list[int], list[int]]:
    places = struct.unpack_from(f"<{_ROWS}I", _hash(sealed), _CHECK)
    return list(range(_ROWS)), [each % width for each in places]


def write_table(counts: Mapping[Category, Count], most: int, key: bytes) -> Words:
    """Return a party's table, which has room for `most` entries of all parties."""
    table = np.zeros((_ROWS, _SPARE + most // 2, _CELL), dtype=np.int64)
    cipher = AESSIV(key)  # which gives equal categories of different parties equal tokens
    for (column, name), count in counts.items():
        sealed = cipher.encrypt(_PLAIN.pack(column, name.encode(errors="replace")), None)
        token = np.frombuffer(sealed + _hash(sealed)[:_CHECK], dtype="<u4").astype(np.int64)
        table[_find_cells(sealed, table.shape[1])] += np.concatenate([count, count.people * token])
    return table.reshape(-1)


def select_frequent(words: Words, min_count: int) -> bytes | None:
    """Return the encrypted entries of a sum of tables that enough people have; None if it can't be read.

    Raises:
        DataError: If it has too many entries.
    """
    if not len(words) or len(words) % (_ROWS * _CELL):
        return None
    table = words.reshape(_ROWS, -1, _CELL).copy()
    found = {}
    pending = [(row, place) for row, place in np.argwhere(table[:, :, 0] > 0).tolist()]
    while pending:
        cell = table[pending.pop()].copy()
        if cell[0] <= 0 or cell[1] < 0 or (cell[2:] % cell[0]).any():
            continue
        token = (cell[2:] // cell[0]).astype("<u4").tobytes()
        sealed = token[:_SEALED]
        if _hash(sealed)[:_CHECK] != token[_SEALED:] or sealed in found:
            continue
        found[sealed] = Count(int(cell[0]), int(cell[1]))
        cells = _find_cells(sealed, table.shape[1])
        table[cells] -= cell
        pending += zip(*cells, strict=True)
    # Chance leaves the cells of a few entries, whereas a table that is too full keeps thousands.
    if len(found) > MOST_CATEGORIES or table.any(axis=2).sum() > _SPARE:
        raise make_size_error()
    if table.any():
        return None
    return b"".join(
        _FREQUENT.pack(each, count.rows) for each, count in sorted(found.items()) if count.people >= min_count
    )


def read_frequent(content: bytes, key: bytes) -> dict[Category, int]:
    """Return the rows of each category in the result of `select_frequent`, or raise `MalformedMessage`."""
    cipher = AESSIV(key)
    found = {}
    try:
        for sealed, rows in _FREQUENT.iter_unpack(content):
            column, name = _PLAIN.unpack(cipher.decrypt(sealed, None))
            found[column, name.decode(errors="replace")] = rows
    except (InvalidTag, struct.error) as error:
        raise MalformedMessage("a category that no party has sent") from error
    return found
