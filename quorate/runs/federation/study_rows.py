"""Ensures that a real client answers all queries of a run from the same rows, even after a restart."""

from __future__ import annotations

import hashlib
from pathlib import Path

import numpy as np

from quorate.core.errors import Forbidden
from quorate.core.files import write_atomically
from quorate.statistics import Site

_FILE = "rows.sha256"


def require_same_rows(folder: Path, site: Site, with_predictors: bool) -> None:
    """Store a hash of a site's records on the first query, and on later ones check that they are unchanged.

    Args:
        with_predictors: Whether the predictors are compared, too; those of a large table are loaded for that.

    Raises:
        Forbidden: If they have changed since the first query.
    """
    digest, path = hashlib.sha256(), folder / _FILE
    for records in (site.train, site.test):
        for each in (records.target, records.time, *((records.values,) if with_predictors else ())):
            digest.update(f"{each.shape}".encode() + np.ascontiguousarray(each).tobytes())
    if not path.exists():
        folder.mkdir(parents=True, exist_ok=True)
        write_atomically(path, digest.hexdigest().encode())
    elif path.read_bytes() != digest.hexdigest().encode():
        raise Forbidden(
            "this client's rows have changed since it has answered the study's first query: the results would mix both"
            " versions, and their difference would reveal the change",
            "restore the files, or let the operator begin a new run",
        )
