"""What travels with the rounds of streaming scripts."""

from __future__ import annotations

import pytest
import torch
from torch.testing import assert_close

from quorate.exchange.codecs.int2 import Int2
from quorate.exchange.exchange import Exchange
from quorate.programs.local_steps.stream_averager import OWN_STATE, StreamAverager
from quorate.programs.scaling import rule
from quorate.programs.scaling.rounds import Rounds
from tests.programs.local_steps.group import Network, make_layout, make_training, run


def make_workers(rounds, rows, statistics=0, exchange=None, own=()):
    """Return the averagers of workers with these weights and an average of 0, and their scripts."""
    workers = []
    scripts = []
    for node, row in zip(Network(len(rows)).nodes, rows, strict=True):
        training = make_training(make_layout(len(row) - statistics, statistics, row.dtype))
        state = dict(own, parameters=row.clone())
        workers.append(StreamAverager(node, training, exchange or Exchange(), rounds, state, torch.zeros_like(row)))
        scripts.append(training.script)
    return workers, scripts


def run_round(workers, step=0):
    for each in workers:
        each.send(0, step)
    run(*(each.receive(0, step, step + 1) for each in workers))


@pytest.mark.parametrize("scatter", [False, True])
def test_one_workers_request_for_a_check_reaches_all_and_stays(scatter):
    workers, _ = make_workers(Rounds(1, scatter=scatter), torch.ones(2, 2))
    for wants_check, is_due in ((False, False), (True, True), (False, True)):
        workers[1].wants_check = wants_check
        run_round(workers)
        assert [each.is_check_due for each in workers] == [is_due] * 2


def test_scripts_compare_their_rates_and_learn_those_on_a_gpu_from_that():
    workers, scripts = make_workers(Rounds(1), torch.ones(2, 2))
    scripts[1].rates.values = [0.1, 0.2]
    scripts[1].rates.are_on_gpu = True
    run_round(workers)
    for rank, script in enumerate(scripts):
        assert script.rates.comparisons == [([[0.5, 0.25], [0.1, 0.2]], rank)]
    assert [each.rate for each in workers] == [1.0, scripts[1].rates.largest]


def test_the_rule_gets_the_agreement_the_length_and_the_number_of_workers():
    workers, _ = make_workers(Rounds(1, adaptive_rate=True), torch.tensor([[3.0, 4.0], [5.0, 0.0]]))
    rounds = []
    workers[0]._add_round = lambda *arguments: rounds.append(arguments)
    workers[0].rate = 0.3
    run_round(workers)
    assert rounds == [(0, pytest.approx((0.8, 25, 2)), 0.3)]


def test_the_last_average_has_a_finer_codec():
    rows = torch.tensor([[7.0, 1.0, -2.0, 4.0]])
    (worker,), _ = make_workers(Rounds(1), rows, exchange=Exchange(Int2()))
    assert worker.conditions.fidelity == 0.58
    run(worker.finish(1, ()))
    assert_close(worker.local, rows[0], rtol=0, atol=0.1)


@pytest.mark.parametrize(("adaptive_rate", "boost"), [(True, 1.25), (False, 1.0)])
def test_a_saved_boost_counts_only_with_an_adaptive_rate(adaptive_rate, boost):
    (first,), _ = make_workers(Rounds(1, adaptive_rate=True), torch.ones(1, 2))
    saved = rule.write_state(rule.State(agreement=1.25 ** (-1 / 0.7)), first.conditions)
    own = first.own_state() | {"rate_control": saved}
    (resumed,), _ = make_workers(Rounds(1, adaptive_rate=adaptive_rate), torch.ones(1, 2), own=own)
    assert resumed.decision.boost == pytest.approx(boost)


def test_a_checkpoint_has_the_exact_factors_of_a_round_in_transit():
    rounds = Rounds(2, 3, overlap=4, lookahead=1.0, scatter=True, adaptive_rate=True)
    (worker, _), _ = make_workers(rounds, torch.ones(2, 4, dtype=torch.bfloat16))
    worker.weights = [0.3, 0.7]
    worker.send(1, 9)
    coming = worker.shared_state()["coming"]["1"]
    assert {name: each.tolist() for name, each in coming.items()} == {"step": 9, "shares": [0.3, 0.7]}
    assert worker.own_state()["sent"]["1_stretch"].item() == 1 + 1 / (2 * 3 / 2 + 4)
    assert worker.own_state().keys() == {"parameters", *OWN_STATE}


def test_the_last_average_drops_what_the_codec_has_left_out():
    workers, _ = make_workers(Rounds(1), torch.tensor([[7.0, 1.3], [-2.1, 4.0]]), exchange=Exchange(Int2()))
    run(*(each.finish(1, ()) for each in workers))
    assert all(each.local.equal(workers[0].average) for each in workers)


def test_a_resumed_round_has_the_saved_message_and_not_the_later_progress():
    (first,), _ = make_workers(Rounds(1), torch.tensor([[1.0, 2.0]]))
    first.send(0, 4)
    (resumed,), _ = make_workers(Rounds(1), torch.tensor([[11.0, 12.0]]))
    assert resumed.send_again(first.shared_state(), first.own_state()) == {0: 4}
    run(resumed.receive(0, 4, 5))
    assert resumed.average.tolist() == [1, 2]
