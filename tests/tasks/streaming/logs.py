"""A small click log, and its features by a plain loop over the cells."""

from __future__ import annotations

import math
import random
from hashlib import blake2b

HEADER = ["id", "click", "price", "site", "user"]
SETTINGS = {"numbers": ["price"], "bits": 12, "test_rows": 20}


def make_rows(count: int = 140) -> list[list[str]]:
    draw, rows = random.Random(0), []
    for row in range(count):
        site = draw.choice(["", "a", "12345678", "a much longer name of a site", "Zürich"])
        price = draw.choice(["", "0", "0.5", "-1", "2", "3", "-17", "2500"])
        rows.append([f"r{row}", str(int(draw.random() < 0.2 + 0.6 * (site == "a"))), price, site, str(row % 37)])
    return rows


def join(rows: list[list[str]], separator: str = ",", end: str = "\n") -> str:
    return "".join(separator.join(row) + end for row in rows)


def _mix(z: int) -> int:
    z = (z ^ z >> 30) * 0xBF58476D1CE4E5B9 % 2**64
    z = (z ^ z >> 27) * 0x94D049BB133111EB % 2**64
    return z ^ z >> 31


def hash_cell(name: str, cell: str, bits: int, is_number: bool = False) -> int:
    state = int.from_bytes(blake2b(f"{name}=".encode(), digest_size=8).digest(), "little")
    if not is_number:
        text = cell.encode()
        words = [int.from_bytes(text[start : start + 8], "little") for start in range(0, len(text) or 1, 8)]
    elif not cell:
        words = [2**40]
    elif abs(value := float(cell)) <= 2:
        words = [math.floor(8 * value)]
    else:
        words = [int(math.copysign(100 + math.floor(math.log(abs(value)) ** 2), value))]
    for word in words:
        state = _mix(state ^ word % 2**64)
    return state % 2**bits


def hash_rows(rows: list[list[str]], bits: int = 12) -> list[list[int]]:
    return [
        [hash_cell("price", price, bits, True), hash_cell("site", site, bits), hash_cell("user", user, bits), 2**bits]
        for _, _, price, site, user in rows
    ]
