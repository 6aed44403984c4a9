import errno
import os
import subprocess
import sys

import pytest

from quorate.core.errors import DataError
from quorate.privacy.differential.accounting import Release
from quorate.privacy.differential.ledger import Charge, Ledger

NOISE = Release(2.0, "poisson", 1, 10)


def charge_rounds(path, run, rounds, clients=("a", "b")):
    with Ledger(path) as ledger:
        ledger.begin(run, clients)
        for round in range(rounds):
            ledger.charge(run, round, 0, [Charge(NOISE)])


def test_two_runs_one_after_the_other_add_up(tmp_path):
    charge_rounds(tmp_path / "ledger", "first", 3)
    charge_rounds(tmp_path / "ledger", "second", 4, ("b", "c"))
    with Ledger(tmp_path / "ledger") as ledger:
        assert [ledger.spent_releases(client) for client in "abcd"] == [{NOISE: 3}, {NOISE: 7}, {NOISE: 4}, {}]


def test_a_resumed_run_is_not_charged_twice(tmp_path):
    charge_rounds(tmp_path / "ledger", "run", 3)
    charge_rounds(tmp_path / "ledger", "run", 5)
    with Ledger(tmp_path / "ledger") as ledger:
        assert ledger.spent_releases("a") == {NOISE: 5}


def test_a_client_pays_for_its_own_rounds_where_it_is_not_sampled(tmp_path):
    with Ledger(tmp_path / "ledger") as ledger:
        ledger.begin("run", "abc")
        for round, clients in enumerate(("ab", "b", "bc")):
            ledger.charge("run", round, 0, [Charge(Release(2.0), tuple(clients))])
        assert [ledger.spent_releases(client) for client in "abc"] == [
            {Release(1): 0.25},
            {Release(1): 0.75},
            {Release(1): 0.25},
        ]


def test_two_selections_for_one_sum_add_up_their_probabilities(tmp_path):
    with Ledger(tmp_path / "ledger") as ledger:
        ledger.begin("run", "a")
        ledger.charge("run", 0, 0, [Charge(NOISE)])
        ledger.charge("run", 0, 1, [Charge(NOISE)])
        assert ledger.spent_releases("a") == {NOISE._replace(drawn=2): 1}


def test_rounds_of_correlated_noise_are_charged_together(tmp_path):
    with Ledger(tmp_path / "ledger") as ledger:
        ledger.begin("run", "a")
        for round in (0, 1):
            ledger.charge("run", round, 0, [Charge(Release(1.0), ("a",), tree=2)])
        assert ledger.spent_releases("a") == {Release(1): pytest.approx(1 + 1 + 4)}


@pytest.mark.parametrize("cut", range(1, 200, 7))
def test_a_file_cut_anywhere_counts_all_rounds_that_were_paid_for(tmp_path, cut):
    path = tmp_path / "ledger"
    charge_rounds(path, "run", 3)
    content = path.read_bytes()
    path.write_bytes(content[:-cut])
    complete = sum(b'"round"' in line for line in content[:-cut].split(b"\n")[:-1])
    with Ledger(path) as ledger:
        assert ledger.spent_releases("a").get(NOISE, 0) == complete
    charge_rounds(path, "run", 4)
    with Ledger(path) as ledger:
        assert ledger.spent_releases("a") == {NOISE: 4}


CHILD = """
import os, sys
from pathlib import Path
from quorate.privacy.differential.accounting import Release
from quorate.privacy.differential.ledger import Charge, Ledger
path, number, calls = Path(sys.argv[1]), int(sys.argv[2]), 0
def dying(function):
    def called(*args):
        global calls
        calls += 1
        if calls == number:
            os.kill(os.getpid(), 9)
        return function(*args)
    return called
os.fsync = dying(os.fsync)
with Ledger(path) as ledger:
    ledger.begin("run", ["a"])
    for round in range(4):
        ledger.charge("run", round, 0, [Charge(Release(2.0, "poisson", 1, 10))])
        with open(path.with_name("used"), "a") as used:
            print(round, file=used, flush=True)
"""


@pytest.mark.promise
@pytest.mark.parametrize("write", range(1, 6))
def test_a_run_killed_at_any_write_has_counted_too_much_rather_than_too_little(tmp_path, write):
    path, used = tmp_path / "ledger", tmp_path / "used"
    done = subprocess.run([sys.executable, "-c", CHILD, str(path), str(write)], env={**os.environ}, check=False)
    assert done.returncode == -9
    rounds = len(used.read_text().splitlines()) if used.exists() else 0
    with Ledger(path) as ledger:
        assert rounds <= ledger.spent_releases("a").get(NOISE, 0) <= rounds + 1
    charge_rounds(path, "run", 4, ("a",))
    with Ledger(path) as ledger:
        assert ledger.spent_releases("a") == {NOISE: 4}


def test_a_damaged_ledger_is_refused(tmp_path):
    path = tmp_path / "ledger"
    charge_rounds(path, "run", 3)
    lines = path.read_text().splitlines(keepends=True)
    path.write_text("".join([*lines[:2], lines[2][:20] + "\n", *lines[3:]]))
    with pytest.raises(DataError, match="line 3 of the privacy ledger") as caught:
        Ledger(path)
    assert "restore" in caught.value.hint


def test_a_file_system_without_locks_is_not_taken_for_another_run(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr("fcntl.flock", refuse)
    with pytest.raises(DataError, match="can't be locked: No locks available"):
        Ledger(tmp_path / "ledger")


def test_two_runs_at_the_same_time_are_refused(tmp_path):
    with Ledger(tmp_path / "ledger"), pytest.raises(DataError, match="another run uses the privacy ledger"):
        Ledger(tmp_path / "ledger")


def test_a_charge_that_a_check_refuses_is_taken_back(tmp_path):
    def refuse():
        raise DataError("no")

    with Ledger(tmp_path / "ledger") as ledger:
        ledger.begin("run", "a")
        with pytest.raises(DataError, match="no"):
            ledger.charge("run", 0, 0, [Charge(NOISE)], refuse)
        assert ledger.spent_releases("a") == {}
    with Ledger(tmp_path / "ledger") as ledger:
        assert ledger.spent_releases("a") == {}


def test_equal_charges_of_one_call_all_count(tmp_path):
    charge = Charge(Release(1.0), ("a",))
    with Ledger(tmp_path / "ledger") as ledger:
        ledger.begin("run", "a")
        for _ in range(2):  # the second call repeats the first
            ledger.charge("run", 0, 0, [charge, charge])
    with Ledger(tmp_path / "ledger") as ledger:
        assert ledger.spent_releases("a") == {Release(1.0): 2}


def test_a_round_that_is_repeated_after_a_later_one_is_a_second_sum(tmp_path):
    with Ledger(tmp_path / "ledger") as ledger:
        ledger.begin("run", "a")
        for draw, round in enumerate((0, 1, 0, 1)):
            ledger.charge("run", round, draw, [Charge(Release(1.0, "fixed", 3, 3))])
        assert ledger.spent_releases("a") == {Release(1.0): pytest.approx(4)}


def test_a_run_that_is_extended_keeps_its_tree(tmp_path):
    """Rounds 0 and 2 of 4 are in two leaves, two pairs, and together in the root."""
    with Ledger(tmp_path / "ledger") as ledger:
        ledger.begin("run", "a")
        ledger.charge("run", 0, 0, [Charge(Release(1.0), ("a",), tree=2)])
        ledger.charge("run", 2, 0, [Charge(Release(1.0), ("a",), tree=4)])
        assert ledger.spent_releases("a") == {Release(1): pytest.approx(2 + 2 + 4)}


@pytest.mark.parametrize("number", ['"times": -3', '"drawn": -1', '"noise_multiplier": NaN', '"times": "2"'])
def test_ledger_line_that_would_lower_epsilon_is_refused(tmp_path, number):
    path = tmp_path / "ledger"
    charge_rounds(path, "run", 1)
    path.write_text(f"{path.read_text()[:-2]}, {number}}}\n")
    with pytest.raises(DataError, match="line 3 of the privacy ledger"):
        Ledger(path)
