"""LIBSVM's sparse text, `label index:value index:value ...` with indices from 1, one sample per line.

Source: Chang and Lin, "LIBSVM: a library for support vector machines", ACM TIST 2(3), 2011, its README.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import torch
from torch import Tensor

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.tasks.readers import DAMAGED, LIMIT, require_all_columns
from quorate.tasks.readers.lines import read_lines

MAX_LINE_LENGTH = 2**24  # characters: a million features


def read_libsvm(path: Path, features: int, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
    """Read samples into dense rows.

    Args:
        path: the file; may be gzipped.
        features: number of features; larger indices are errors.
        dtype: the floating-point type of the returned rows.

    Returns:
        x: (n, features); features that the file omits are 0.
        y: (n,), float64, the labels of the file.

    Raises:
        DataError: if the file is missing, empty or not valid LIBSVM, has an index below 1 or above `features` or a
            number that is not finite in `dtype`, or takes too much memory as dense rows.
    """
    from sklearn.datasets import load_svmlight_file

    require_all_columns(path)
    lines = _Lines(path)
    try:
        rows, labels = load_svmlight_file(lines, zero_based=False)
    except (ValueError, OverflowError, IndexError) as error:
        raise DataError(f"`{path}` is not a LIBSVM file: line {lines.number}: {error}", DAMAGED) from error
    n, largest = rows.shape
    if n == 0:
        raise DataError(f"`{path}` has no samples", DAMAGED)
    if rows.nnz and int(rows.indices.min()) < 0:
        raise DataError(f"`{path}` is not a LIBSVM file: an index is below 1", DAMAGED)
    if rows.nnz and largest > features:
        raise DataError(f"`{path}` has an index {largest}, but features = {features}", f"features = {largest}")
    if n * features * dtype.itemsize > LIMIT:
        raise DataError(
            f"`{path}`: {n} samples of {features} features take more than {LIMIT} bytes as dense rows",
            "use fewer samples or features",
        )
    limits.require_memory(f"`{path}`: {n} samples of {features} features", n * features * rows.dtype.itemsize)
    rows.resize(n, features)
    x, y = torch.from_numpy(rows.toarray()).to(dtype), torch.from_numpy(labels)
    finite = x.isfinite().all(dim=1) & y.isfinite()
    if not finite.all():
        raise DataError(f"`{path}`: sample {int((~finite).nonzero()[0])} has a number that is not finite", DAMAGED)
    return x, y


class _Lines:
    """A file-like adapter that gives scikit-learn a text file's lines as UTF-8 bytes.

    It works whatever the file's encoding or compression.

    Args:
        path: path of the file.
    """

    def __init__(self, path: Path) -> None:
        self._path, self.number = path, 0
        """The number of the last line that was read."""

    def read(self) -> bytes:
        """Return the whole text; scikit-learn only checks that a file has this method."""
        return b"".join(self)

    def __iter__(self) -> Iterator[bytes]:
        """Yield each line of the file as UTF-8 bytes, keeping the current line number in `number`."""
        for number, text in read_lines(self._path, MAX_LINE_LENGTH):
            self.number = number
            yield text.encode()
