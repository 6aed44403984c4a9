"""The method that a rule's settings give."""

from __future__ import annotations

import pytest

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.exchange.aggregators.mean import mean
from quorate.exchange.codecs.int2 import Int2
from quorate.exchange.codecs.int4 import Int4
from quorate.exchange.exchange import Exchange
from quorate.programs.rounds.messages import Pace
from quorate.programs.rounds.method import build_method, complete_settings
from quorate.training.rate_tolerance import Tolerance
from tests.programs.local_steps.group import make_layout
from tests.programs.rounds.parts import ROBUST, make_method, make_parts


def build(rule, settings, **arguments):
    usual = {"build_aggregator": lambda size: mean, "tolerance": Tolerance(True, 0.5), "is_adaptive": False}
    return build_method(
        rule,
        complete_settings(rule, {}) | {"has_default_codec": True} | settings,
        layout=make_layout(2),
        templates=make_parts(),
        exchanges=(Exchange(Int2()), Exchange(Int4())),
        outer_optimizer=None,
        rand=Rand(0),
        **usual | arguments,
    )


def test_auto_takes_what_suits_the_optimizer():
    method = build("auto", {"lookahead": 0.0})
    assert (method.lookahead, method.adaptive_rate, method.has_fixed_length) == (0.5, True, False)
    assert not method.is_adaptive
    method = build("auto", {}, tolerance=Tolerance(has_fixed_length=True), is_adaptive=True)
    assert (method.adaptive_rate, method.has_fixed_length, method.is_adaptive) == (False, True, True)


def test_a_method_has_the_given_settings_and_codecs():
    settings = {"steps": 9, "workers": 3, "overlap": 2, "merge": "blend", "keep": 0.25, "weighting": "equal"}
    settings |= {"outlier_ratio": 7.0, "lookahead": 2.0}
    method = build("streaming_sgd", settings | {"interval": 3, "adaptive_rate": True})
    assert {name: getattr(method, name) for name in settings} == settings
    assert method.pace == Pace(period=3, fragments=4, stretch=1 + 2 / (6 + 2), adaptive_rate=True)
    assert (method.uplink.codec, method.downlink.codec) == (Int2(), Int4())


def test_an_overlap_of_zero_is_refused_for_a_stream():
    with pytest.raises(RecipeError, match="`overlap`"):
        build("streaming_sgd", {"overlap": 0})


def test_only_the_default_codec_of_a_mean_may_be_coarsened():
    assert build("auto", {}).may_coarsen
    assert not build("auto", {"has_default_codec": False}).may_coarsen
    assert not build("auto", {}, **ROBUST).may_coarsen


def test_fixed_ranks_end_with_the_server_and_do_not_reload():
    methods = [build("auto", {}), build("auto", {}, size=4)]
    assert [(each.size, each.server, each.reloads) for each in methods] == [(0, 0, True), (4, 3, False)]


def test_sums_and_robust_aggregators_need_several_updates():
    methods = [make_method(), make_method(summed=4), make_method(**ROBUST)]
    assert [(each.needed_updates, each.takes_single_updates) for each in methods] == [(1, True), (4, False), (3, False)]
