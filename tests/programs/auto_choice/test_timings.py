from __future__ import annotations

from math import inf

import pytest

from quorate.engines.processes.coroutines import drive
from quorate.exchange.codec_candidates import build_candidate
from quorate.exchange.codecs.common.properties import get_independent_block
from quorate.exchange.exchange import Exchange
from quorate.programs.auto_choice.timings import Forecaster, Timings, forecast_streams, measure_links
from quorate.programs.local_steps.planner import Workers
from tests.programs.auto_choice.stand_ins import ENTRIES, Answers, Node, Recipe, Script


def test_new_links_make_timed_exchanges_obsolete():
    timings = Timings((1.0,), 2.0, timed=(3.0,))
    assert timings.with_links(0.5, 0.25) == Timings((1.0,), 2.0, latency=0.5, rate=4.0)
    assert timings.with_links(0.5, 0.0).rate == inf


def test_a_recipe_measures_the_links_of_its_slowest_worker_after_a_warm_up():
    node = Node(latency=0.1, per_byte=1e-6)
    node.delays = [5.0]
    node.of_last = lambda own: 2 * own
    timings = drive(measure_links(node, Recipe(), Timings((1.0,) * 3, 1.0)))
    assert (timings.latency, timings.rate) == pytest.approx((0.2, 5e5), rel=1e-3)
    assert node.lengths == [1, 1, 4096, ENTRIES]


def test_whole_blocks_count_with_more_than_eight_workers_or_with_more_than_two_and_a_clock():
    share = get_independent_block(build_candidate("int2")) / ENTRIES
    clocked = Script(has_clock=True)
    for size, training, counts in (
        (8, Script(), 0),
        (8, Recipe(), 0),
        (9, Recipe(), 1),
        (3, clocked, 1),
        (2, clocked, 0),
    ):
        usual, coarse = forecast_streams(training, Exchange(), Timings((1.0,) * size, 1.0, rate=ENTRIES))
        assert usual.transfer == pytest.approx(2 / 8, rel=0.1)  # two bits, and some scales
        assert usual.block == pytest.approx(counts * size * share * usual.transfer)
        assert usual.per_round == pytest.approx(5e-4 * (size - 1))
        assert (usual.is_coarse, coarse.is_coarse, coarse.coding) == (False, True, 4 * usual.coding)


@pytest.mark.parametrize(("coding", "tried"), [(0.7, 1), (0.9, 0)])
def test_a_codec_is_tried_only_if_it_may_save_more_than_the_least_coding_time(coding, tried):
    timings = Timings((1.0,) * 2, 1.0, rate=4 * ENTRIES)  # a second, of which four bits save 7/8
    forecaster = Forecaster(
        Script(), Exchange(), Workers(2, 0.1), timings, least_coding=coding / ENTRIES, knows_dense=True
    )
    forecaster._time_exchange = Answers(0.1)
    drive(forecaster.time_exchanges(Node(2), 1, 0, 0, 1000))
    assert forecaster.timings.timed.count(0.1) == tried
