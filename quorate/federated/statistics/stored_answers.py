"""Store the answers to a study's queries in the server's notes, which survive a crash."""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Mapping

import numpy as np
import torch
from torch import Tensor

from quorate.federated import Server
from quorate.federated.statistics.messages import Format, split_arrays
from quorate.statistics import Answers

ANSWERS = "answers "
"""The prefix of the notes' names. They hold histograms and small counts, so a finished run erases them."""


def save_answers(server: Server, digest: str, total: Tensor, own: Mapping[int, Tensor]) -> None:
    """Store the sum (k,) and each site's own numbers (m,) under the hash of their query."""
    by_site = {str(site): _to_base64(numbers) for site, numbers in sorted(own.items())}
    server.note(ANSWERS + digest, json.dumps({"total": _to_base64(total), "by_site": by_site}))


def load_answers(server: Server, digest: str, format: Format) -> Answers | None:
    """Return the answers to the query with a hash; None if it has not been answered."""
    text = server.noted(ANSWERS + digest)
    if text is None:
        return None
    noted, statistic = json.loads(text), format.statistic
    by_site = {
        int(site): split_arrays(_from_base64(each), statistic.own_shapes) for site, each in noted["by_site"].items()
    }
    return Answers(split_arrays(_from_base64(noted["total"]), statistic.summed_shapes), by_site)


def _to_base64(numbers: Tensor) -> str:
    """Encode a tensor as base64 text of little-endian float64 values."""
    return b64encode(numbers.numpy().astype("<f8").tobytes()).decode()


def _from_base64(text: str) -> Tensor:
    """Decode base64 text of little-endian float64 values into a flat tensor."""
    return torch.from_numpy(np.frombuffer(b64decode(text), dtype="<f8").astype(np.float64))
