"""Generated click logs like Criteo's: a label, 13 counts and 26 categories a row, as TSV and for Vowpal Wabbit.

The categories of a field follow Zipf's law, and the fields have as many categories as those of Criteo's Display
Advertising Challenge. Labels are drawn from a logistic model with one weight for each category and each bin of a count.
Both formats hold the same features: Vowpal Wabbit receives the counts already binned.
"""

from __future__ import annotations

import json
import shutil
import string
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from quorate.tasks.embeddings.row_hashing import hash_ids

COUNTS = 13
SIZES = (
    *(1460, 583, 10_131_227, 2_202_608, 305, 24, 12_517, 633, 3, 93_145, 5683, 8_351_593, 3194),
    *(27, 14_992, 5_461_306, 10, 5652, 2173, 4, 7_046_547, 18, 15, 286_181, 105, 142_572),
)
FIELDS = COUNTS + len(SIZES)
TEST_ROWS = 100_000
_EXPONENT, _MISSING, _BIAS, _WEIGHT = 1.1, 0.1, -1.3, 0.4  # weights are uniform between -_WEIGHT and _WEIGHT
_LARGEST = 9999  # count; the next number stands for a missing one
_PIECE = 4000  # rows


class Logs(NamedTuple):
    """The generated files.

    Args:
        parts: The training rows as TSV: the first tenth, the rest of the first half, and the second half.
        test: The test rows as TSV.
        vw_train: The training rows in Vowpal Wabbit's format.
        vw_test: The test rows in that format.
        best_loss: The log loss of the true model on the test rows.
    """

    parts: tuple[Path, ...]
    test: Path
    vw_train: Path
    vw_test: Path
    best_loss: float


def generate(folder: Path, rows: int) -> Logs:
    """Write training and test rows to a subfolder, unless it already holds them."""
    folder = folder / f"clicks-{rows}"
    sizes = {"third": rows - rows // 2, "second": rows // 2 - rows // 10, "first": rows // 10, "test": TEST_ROWS}
    tsv, vw = ({name: folder / f"{name}.{ending}" for name in sizes} for ending in ("tsv", "vw"))
    parts, vw_train, done = ("first", "second", "third"), folder / "train.vw", folder / "done.json"
    if not done.exists():
        folder.mkdir(parents=True, exist_ok=True)
        with ProcessPoolExecutor(2) as pool:
            *_, loss = pool.map(_write, tsv.values(), vw.values(), sizes.values(), range(len(sizes)))
        with vw["first"].replace(vw_train).open("ab") as whole:  # Vowpal Wabbit reads one file
            for name in parts[1:]:
                with vw[name].open("rb") as part:
                    shutil.copyfileobj(part, whole, 1 << 20)
                vw[name].unlink()
        done.write_text(json.dumps(loss))
    return Logs(tuple(tsv[name] for name in parts), tsv["test"], vw_train, vw["test"], json.loads(done.read_text()))


def _write(tsv: Path, vw: Path, rows: int, seed: int) -> float:
    """Write the same rows in both formats, and return the log loss of the true model."""
    random, loss = np.random.default_rng(seed), 0.0
    numbers = np.arange(_LARGEST + 2)
    bins = np.where(numbers > 2, 3 + np.log(np.maximum(numbers, 1)) ** 2, numbers).astype(np.int64)
    bins[-1] = 99
    count_texts, bin_texts = np.append(numbers[:-1].astype("S4"), b""), bins.astype("S2")
    digits = np.array([b"%04x" % number for number in range(1 << 16)])
    cells = {"tsv": [("label", "S1")], "vw": [("label", "S4")]}
    for field in range(FIELDS):
        cells["tsv"] += [(f"before{field}", "S1"), (f"value{field}", "S4" if field < COUNTS else "S8")]
        cells["vw"] += [(f"before{field}", "S2"), (f"value{field}", "S2" if field < COUNTS else "S8")]
    lines, vw_lines = (np.zeros(_PIECE, [*cells[name], ("end", "S1")]) for name in ("tsv", "vw"))
    lines["end"] = vw_lines["end"] = b"\n"
    for field in range(FIELDS):
        lines[f"before{field}"], vw_lines[f"before{field}"] = b"\t", f" {string.ascii_letters[field]}".encode()
    with tsv.open("wb") as tsv_file, vw.open("wb") as vw_file:
        for start in range(0, rows, _PIECE):
            log_odds = np.full(_PIECE, _BIAS)
            for field in range(FIELDS):
                uniform = random.random(_PIECE)
                if field < COUNTS:
                    counts = np.minimum(np.exp(random.standard_normal(_PIECE, np.float32) * 1.5 + field / 4), _LARGEST)
                    counts = np.where(uniform < _MISSING, _LARGEST + 1, counts).astype(np.int64)
                    hashes = _hash(bins[counts], field)
                    lines[f"value{field}"], vw_lines[f"value{field}"] = count_texts[counts], bin_texts[counts]
                else:
                    power = 1 - _EXPONENT
                    ranks = ((1 + uniform * ((SIZES[field - COUNTS] + 1) ** power - 1)) ** (1 / power)).astype(np.int64)
                    hashes = _hash(ranks, field)
                    texts = digits.take(hashes.astype(np.uint32).view(np.uint16)).view("S8")
                    texts[ranks == 3] = b""
                    lines[f"value{field}"] = vw_lines[f"value{field}"] = texts
                log_odds += ((hashes >> 32) / 2**30 - 1) * _WEIGHT
            clicks, size = random.random(_PIECE) < 1 / (1 + np.exp(-log_odds)), min(_PIECE, rows - start)
            loss += float(np.logaddexp(0, np.where(clicks, -log_odds, log_odds))[:size].sum())
            lines["label"], vw_lines["label"] = np.where(clicks, b"1", b"0"), np.where(clicks, b"1 |", b"-1 |")
            for file, table in ((tsv_file, lines), (vw_file, vw_lines)):
                file.write(table[:size].tobytes().translate(None, b"\0"))
    return loss / rows


def _hash(values: NDArray[np.int64], field: int) -> NDArray[np.int64]:
    return hash_ids(torch.from_numpy(values), field).numpy()
