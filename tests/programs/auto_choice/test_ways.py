from __future__ import annotations

from dataclasses import replace

import pytest

from quorate.programs.auto_choice.ways import FINAL_LOSS, Options, Way
from quorate.programs.local_steps.planner import IN_GROUP, Link, Workers, count_streamed_steps
from quorate.programs.scaling.rounds import Rounds

ROUNDS = Rounds(fragments=3, interval=2, overlap=5, lookahead=0.5, adaptive_rate=True)
DENSE = Way(codec="dense")


def test_a_strategy_keeps_its_rounds_and_scatters_between_more_than_two():
    assert Way.from_rounds(ROUNDS, 2).rounds == ROUNDS
    way = Way.from_state(Way.from_rounds(ROUNDS, 3, is_coarse=True).state())
    assert (way.rounds, way.codec) == (replace(ROUNDS, scatter=True), "sparse_sign")


def test_steps_are_forecast_from_codec_staleness_and_optimizer():
    sgd, adam = (Options([DENSE], Workers(4, 1.0, is_adaptive), 0.0) for is_adaptive in (False, True))
    assert adam.count_steps(Way(codec="int4")) == 1.03
    assert [each.count_steps(Way(codec="power_sgd")) for each in (sgd, adam)] == [1.3, 1.3 * 1.4]
    assert adam.count_steps(Way(period=16)) == 2  # at the age of 8 steps, four workers are worth two
    assert replace(sgd, workers=Workers(2, 1.0)).count_steps(Way(period=4)) == pytest.approx(1.05 * 1.08)
    for is_coarse in (False, True):
        streamed = count_streamed_steps(ROUNDS, is_coarse, adam.workers, IN_GROUP)
        assert adam.count_steps(Way.from_rounds(ROUNDS, 4, is_coarse)) == 1.05 * streamed


def test_local_steps_share_the_time_of_an_exchange_and_overlap_hides_its_travel():
    for computing, exchanging, travelling, seconds, overlap in (
        (2.0, 3.0, (), 2 + 3 / 4, 0),
        (2.0, 3.0, (2.9,), 2 + 0.1 / 4, 3),  # the exchange ends within the second step
        (2.0, 9.0, (9.0,), 9 / 4, 4),
        (0.0, 3.0, (3.0,), 3 / 4, 0),
    ):
        way = Options([DENSE], Workers(2, computing), 0.0, travelling, keeps_loss=False).best([exchanging], 4, 0)
        assert (way.period, way.seconds, way.overlap) == (4, pytest.approx(seconds), overlap)


def test_exact_steps_are_kept_only_if_they_are_twice_as_fast_as_one_machine():
    for alone, exchanging, is_kept in ((0.0, 5.9, True), (0.0, 6.0, False), (15.0, 5.9, False)):
        way = Options([DENSE], Workers(8, 2.0, is_adaptive=True), alone).best([exchanging], 4, 0)
        assert (way.reason == FINAL_LOSS) == is_kept


def test_a_stream_needs_a_timed_step_and_data_that_allow_four_local_steps():
    link = Link(0.0, 8.0, 0.0, 0.0, is_coarse=True)
    options = Options([DENSE], Workers(2, 1.0), 0.0, streams=[link], must_stream=True)
    assert options.best([1.0], 4, 0) == Way(period=4, codec="sparse_sign", overlap=1, seconds=1.15 * 8 / 4)
    assert not options.best([1.0], 3, 0).streams
    assert not replace(options, workers=Workers(2, 0.0)).best([1.0], 4, 0).streams


def test_averaged_gradients_and_exchanges_that_are_ruled_out_do_not_overlap():
    options = Options([DENSE, Way(codec="bf16")], Workers(2, 2.0), 0.0, (3.0, 1.5))
    assert options.best([3.0, 9.0], 1, 0) == replace(DENSE, seconds=5.0)
    assert options.best([3.0, float("inf")], 4, 0).codec == "dense"
