"""Whatever fails, the stated epsilon is true, and the model keeps the paid steps.

For a range of seeds: QUORATE_HISTORIES=0:1000 pytest tests/loops/privacy/test_histories.py -k random
"""

from __future__ import annotations

import os

import pytest

from tests.loops.privacy.histories import History

pytestmark = pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning", "ignore:Optimal order")
# In 480, all parties restart while a round is due. In 682, a term crosses a new welcome.
SEEDS = [pytest.param(n, marks=pytest.mark.promise) for n in (69, 480, 682)]
SEEDS += [pytest.param(n, marks=pytest.mark.slow) for n in range(40)]
if "QUORATE_HISTORIES" in os.environ:
    SEEDS = range(*map(int, os.environ["QUORATE_HISTORIES"].split(":")))


@pytest.fixture(autouse=True)
def own_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def check(history, outcome):
    assert outcome.kept >= outcome.paid - outcome.failures, (outcome, history.log)
    for party in history.sent:
        true = history.compute_true_epsilon(party)
        stated = history.list_stated(party)
        assert stated or not true or party in history.lost
        assert all(true <= each <= history.epsilon for each in stated), (party, true, stated, history.log)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_random_history_has_a_true_epsilon_and_keeps_its_paid_steps(monkeypatch, seed):
    history = History(seed, monkeypatch)
    check(history, history.run(epsilon=1))
    if not history.lost and seed % 5 == 4:
        check(history, history.run(epsilon=2))


@pytest.mark.parametrize(
    "event",
    [
        *(pytest.param(each, marks=pytest.mark.promise) for each in ("restart", "all")),
        *(pytest.param(each, marks=pytest.mark.slow) for each in ("parties", "server", "cut", "latecomer")),
    ],
)
def test_a_failure_costs_at_most_one_step_of_the_loop(monkeypatch, event):
    history = History(1, monkeypatch)
    assert (history.parties, history.epochs) == (3, 3)
    outcome = history.run(epsilon=1, events=[(0.47, event)])
    assert history.log[0][1] == event
    check(history, outcome)
    assert outcome.kept >= 5
