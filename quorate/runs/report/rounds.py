"""Reads the files of a federated run, which are not trusted: its rounds, clients and comparison.

`rounds.jsonl` holds the participants of each round, `clients.json` the result of each client, and `run.json` the
comparison with local-only and centralised training.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from quorate.core.errors import DataError
from quorate.core.jsonl import read_records
from quorate.runs.report.run_record import Floats, read_text_leniently

FATES = ("accepted", "late", "refused", "gone")
MODELS = ("federated", "alone", "pooled")
MEASURES = ("mean", "worst_decile", "best_decile", "deviation", "clients")
_MOST = 10**7  # clients
_CLASSES = 1000


@dataclass(frozen=True)
class Round:
    """One line of `rounds.jsonl`.

    Args:
        number: the round, counted from 1.
        fates: the clients by the outcome of their request.
        why: (client, reason, malicious) of refused replies and failed clients.
        up: bytes of replies.
        down: bytes of broadcasts.
        excluded: (client, reason) of the clients that are excluded from the rest of the run.
    """

    number: float
    fates: Mapping[str, tuple[int, ...]]
    why: tuple[tuple[int, str, bool], ...]
    up: float
    down: float
    excluded: tuple[tuple[int, str], ...] = ()


@dataclass(frozen=True)
class Clients:
    """The content of `clients.json`: arrays with an entry per client, NaN where nothing was measured.

    Args:
        measure: the name of the metric.
        rises: whether higher values are better.
        values: the clients' values of the metric, by model: "federated", "alone" and "pooled".
        labels: (clients, classes), the first clients' numbers of samples per class; empty if there are no classes.
    """

    measure: str
    rises: bool
    values: Mapping[str, Floats]
    labels: Floats


@dataclass(frozen=True)
class Compared:
    """The comparison with local-only and centralised training, as stored in `run.json`.

    Args:
        measure: the name of the metric.
        tested_on: the test data of a client, in words.
        rows: for each model, its statistics over the clients, by name.
        notes: omissions and failures, in words.
    """

    measure: str
    tested_on: str
    rows: Mapping[str, Mapping[str, float]]
    notes: tuple[str, ...] = field(default=())


def read_run_rounds(run: Path) -> tuple[Round, ...]:
    """Read the rounds of a run; () if it was not federated.

    Raises:
        DataError: if the file is damaged, other than by a last line that was cut short.
    """
    path = run / "rounds.jsonl"
    if not path.is_file():
        return ()
    return read_records(path, _parse_round, "does not describe a round", "repeat the run, or copy its folder again")


def _parse_round(raw: Mapping[str, Any]) -> Round:
    """Validate a round's record, and return each client's outcome and the bytes sent as a `Round`."""
    fates, why = {}, []
    for fate in FATES:
        entries = raw[fate]
        if fate in ("refused", "gone"):
            why += [
                (_parse_client_number(each["client"]), str(each["why"])[:200], each.get("hostile") is True)
                for each in entries
            ]
            entries = [each["client"] for each in entries]
        fates[fate] = tuple(_parse_client_number(each) for each in entries)
    excluded = tuple(
        (_parse_client_number(each["client"]), str(each["why"])[:200]) for each in raw["refused"] if each.get("final")
    )
    up, down = _parse_non_negative(raw["bytes_up"]), _parse_non_negative(raw["bytes_down"])
    return Round(_parse_non_negative(raw["round"]), fates, tuple(why), up, down, excluded)


def read_client_results(run: Path) -> Clients | None:
    """Read each client's result from `clients.json`; None if the clients were not evaluated.

    Raises:
        DataError: if the file is damaged.
    """
    path = run / "clients.json"
    if not path.is_file():
        return None
    try:
        raw = json.loads(read_text_leniently(path))
        values = {name: np.array([_float_or_nan(value) for value in raw[name]], dtype=np.float64) for name in MODELS}
        count = len(values["federated"])
        if count > _MOST or any(len(each) != count for each in values.values()):
            raise ValueError("lists of different lengths")
        rows = raw["labels"] or []
        if rows and (len({len(row) for row in rows}) != 1 or len(rows[0]) > _CLASSES):
            raise ValueError("invalid label counts")
        labels = np.array([[_parse_non_negative(value) for value in row] for row in rows], dtype=np.float64)
        return Clients(
            str(raw["measure"]), raw["rises"] is not False, values, labels.reshape(len(rows), -1 if rows else 0)
        )
    except (ValueError, TypeError, LookupError, RecursionError, OverflowError) as error:
        raise _damaged_file_error(path, f"it does not describe clients ({str(error)[:80]})") from error


def parse_comparison(facts: Mapping[str, Any]) -> Compared | None:
    """Parse the comparison with local-only and centralised training; None if `run.json` has no readable one."""
    raw = facts.get("comparison")
    if not isinstance(raw, Mapping):
        return None
    rows = {}
    for name in MODELS:
        row = raw.get(name)
        if isinstance(row, Mapping):
            numbers = {key: value for key in MEASURES if (value := _float_or_nan(row.get(key))) == value}
            if "mean" in numbers:
                rows[name] = numbers
    notes = raw.get("notes")
    texts = tuple(str(note) for note in notes) if isinstance(notes, list) else ()
    return Compared(str(raw.get("measure")), str(raw.get("tested_on")), rows, texts) if rows else None


def count_outcomes(noted: Sequence[Round], fate: str, size: int) -> Floats:
    """Count, for each of `size` clients, the rounds in which its request had the outcome `fate`."""
    named = [client for each in noted for client in each.fates[fate] if client < size]
    return np.bincount(np.array(named, dtype=np.int64), minlength=size).astype(np.float64)


def _damaged_file_error(path: Path, what: str) -> DataError:
    return DataError(f"`{path}` is damaged: {what}", f"remove `{path}` to see the report without it")


def _parse_client_number(value: Any) -> int:
    if type(value) is not int or not 0 <= value < _MOST:
        raise ValueError(f"not a client number: {str(value)[:40]}")
    return value


def _parse_non_negative(value: Any) -> float:
    number = _float_or_nan(value)
    if not 0 <= number < math.inf:
        raise ValueError(f"not a non-negative number: {str(value)[:40]}")
    return number


def _float_or_nan(value: Any) -> float:
    """Return a finite number as a float, and NaN for anything else."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        return math.nan
    number = float(value)
    return number if math.isfinite(number) else math.nan
