from __future__ import annotations

import json

import numpy as np
import pytest

from quorate.core.errors import DataError
from quorate.runs.report.rounds import count_outcomes, parse_comparison, read_client_results, read_run_rounds

LINE = {"round": 1, "clock_seconds": 2.5, "asked": [3, 7], "accepted": [3], "late": [5], "bytes_up": 10}
LINE |= {"refused": [{"client": 7, "why": "NaN", "hostile": True}], "gone": [], "bytes_down": 20}
CLIENTS = {"measure": "accuracy", "rises": True, "samples": [1, 2], "took_part": [1, 0], "labels": [[1, 0], [0, 2]]}
CLIENTS |= {"federated": [0.5, 0.75], "alone": [None, 0.5], "pooled": [1, 1]}


def write(path, *lines):
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    return path.parent


def test_rounds_are_read(tmp_path):
    (one,) = read_run_rounds(write(tmp_path / "rounds.jsonl", LINE))
    assert one.fates == {"accepted": (3,), "late": (5,), "refused": (7,), "gone": ()}
    assert (one.number, one.up, one.down, one.why) == (1, 10, 20, ((7, "NaN", True),))
    assert count_outcomes([one, one], "refused", 9).tolist() == [0] * 7 + [2, 0]
    assert read_run_rounds(tmp_path / "nowhere") == ()


def test_a_last_line_that_was_truncated_is_left_out(tmp_path):
    write(tmp_path / "rounds.jsonl", LINE, LINE)
    with (tmp_path / "rounds.jsonl").open("a") as file:
        file.write('{"round": 3, "acc')
    assert len(read_run_rounds(tmp_path)) == 2


@pytest.mark.parametrize(
    "change",
    [
        {"accepted": ["3"]},
        {"accepted": [-1]},
        {"accepted": [10**12]},
        {"accepted": None},
        {"refused": [7]},
        {"refused": [{"client": 7}]},
        {"bytes_up": float("nan")},
        {"bytes_up": -1},
        {"round": None},
        {"round": 10**400},
    ],
)
def test_damage_is_named(tmp_path, change):
    write(tmp_path / "rounds.jsonl", LINE, LINE | change, LINE)
    with pytest.raises(DataError, match=r"rounds.jsonl` is damaged: line 2"):
        read_run_rounds(tmp_path)


@pytest.mark.parametrize("line", ["[]", "3", "[[[" * 10_000, "{"])
def test_invalid_round_line_is_refused_with_its_number(tmp_path, line):
    (tmp_path / "rounds.jsonl").write_text(f"{line}\n{json.dumps(LINE)}\n")
    with pytest.raises(DataError, match="line 1"):
        read_run_rounds(tmp_path)


def test_clients_are_read(tmp_path):
    found = read_client_results(write(tmp_path / "clients.json", CLIENTS))
    assert np.array_equal(found.values["alone"], [np.nan, 0.5], equal_nan=True)
    assert found.labels.tolist() == [[1, 0], [0, 2]]
    assert read_client_results(tmp_path / "nowhere") is None
    assert read_client_results(write(tmp_path / "clients.json", CLIENTS | {"labels": None})).labels.size == 0


@pytest.mark.parametrize(
    "change",
    [
        {"alone": [1]},
        {"federated": 3},
        {"labels": [[1], [1, 2]]},
        {"labels": [[-1, 0]]},
        {"labels": 3},
        {"pooled": None},
    ],
)
def test_damaged_clients_are_named(tmp_path, change):
    with pytest.raises(DataError, match=r"clients.json` is damaged"):
        read_client_results(write(tmp_path / "clients.json", CLIENTS | change))


def test_malformed_comparison_entries_are_skipped():
    row = {"clients": 2, "mean": 0.5, "worst_decile": None, "best_decile": "x", "deviation": float("inf")}
    found = parse_comparison({"comparison": {"measure": 3, "federated": row, "alone": [], "pooled": {}, "notes": 3}})
    assert found.rows == {"federated": {"clients": 2, "mean": 0.5}}
    assert (found.measure, found.tested_on, found.notes) == ("3", "None", ())
    for odd in (None, 3, [], {}, {"federated": {"mean": None}}):
        assert parse_comparison({"comparison": odd}) is None
