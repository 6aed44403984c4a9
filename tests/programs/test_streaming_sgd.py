from __future__ import annotations

import copy
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn.utils import vector_to_parameters

from quorate import Task
from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError, RunError
from quorate.core.trees import nest
from quorate.engines.simulator.simulator import Simulator
from quorate.engines.trace import Trace
from quorate.exchange.aggregators.median import median
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.codecs.int2 import Int2
from quorate.exchange.codecs.int4 import Int4
from quorate.exchange.codecs.power_sgd import PowerSgd
from quorate.exchange.codecs.qsgd import Qsgd
from quorate.exchange.codecs.sparse_sign import SparseSign
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from quorate.programs import make_plan
from quorate.programs.local_steps.stream_averager import StreamAverager
from quorate.programs.scaling.lateness import Effort
from quorate.programs.streaming_sgd import streaming_sgd
from quorate.training.optimizer import Optimizer
from quorate.training.script import Data, Laggards, Nodes, Stream
from tests.programs.catalog import assert_same, bound
from tests.programs.plain_streaming import (
    keep_largest_signs,
    round_to_2_bits,
    round_to_4_bits,
    train_plainly,
    train_with_owners,
)
from tests.programs.recorders import Memory
from tests.tiny import classes, mlp, simulate, training


@pytest.mark.slow
@pytest.mark.parametrize(("fragments", "overlap"), [(1, 1), (2, 1), (3, 2), (4, 4)])
@pytest.mark.parametrize(
    ("codec", "compress"),
    [
        (Identity(), torch.clone),
        (Int4(), round_to_4_bits),
        (ErrorFeedback(Int4()), round_to_4_bits),
        (Int2(), round_to_2_bits),
    ],
)
@pytest.mark.parametrize("lookahead", [0, 1])
def test_equals_a_plain_loop(fragments, overlap, codec, compress, lookahead):
    stretch = 1 + lookahead / (fragments / 2 + overlap)
    made = training(classes(partial(mlp, torch.float64), dtype=torch.float64), 3, unequal=True)
    models = [mlp(torch.float64) for _ in range(3)]
    for model in models:
        vector_to_parameters(made.initial().clone(), model.parameters())
    optimizers = [torch.optim.Adam(model.parameters(), 0.05 * stretch) for model in models]

    def take_step(rank, step):
        x, y = made.train.take(made.batch(rank, step, 5).indices, made.rand)
        optimizers[rank].zero_grad()
        nn.functional.cross_entropy(models[rank](x), y).backward()
        optimizers[rank].step()

    expected = train_plainly(models, take_step, 11, fragments, overlap, compress, list(made.weights), 1 / stretch)
    program = bound(
        "streaming_sgd", made, Exchange(codec), steps=11, fragments=fragments, overlap=overlap, lookahead=lookahead
    )
    torch.testing.assert_close(simulate(program, 3)[0], expected, rtol=1e-9, atol=1e-11)


@pytest.mark.slow
@pytest.mark.parametrize("codec", [Int2(), Int4(), ErrorFeedback(TopK(0.3))], ids=str)
@pytest.mark.parametrize("step", [1, 4, 6])
def test_resumes_exactly_with_fragments_in_transit(codec, step):
    whole = Memory()
    program = bound("streaming_sgd", training(size=3), Exchange(codec), fragments=4, overlap=3, lookahead=1)
    ends = simulate(program, 3, recorder=whole)
    assert nest(whole.kept[0, step][0])["coming"]
    assert_same(simulate(program, 3, recorder=Memory(whole, step)), ends)


@pytest.mark.slow
@pytest.mark.parametrize(("fragments", "interval"), [(1, 1), (2, 1), (2, 3)])
@pytest.mark.parametrize("scatter", [False, True])
@pytest.mark.parametrize(("codec", "compress"), [(Int4(), round_to_4_bits), (SparseSign(), keep_largest_signs)])
def test_adaptive_rate_equals_a_plain_loop(fragments, interval, scatter, codec, compress):
    made = training(classes(partial(mlp, torch.float64), dtype=torch.float64), 4)
    models = [mlp(torch.float64) for _ in range(4)]
    for model in models:
        vector_to_parameters(made.initial().clone(), model.parameters())
    optimizers = [torch.optim.AdamW(model.parameters(), 0.05, weight_decay=0.3) for model in models]

    def take_step(rank, step):
        x, y = made.train.take(made.batch(rank, step, 5).indices, made.rand)
        optimizers[rank].zero_grad()
        nn.functional.cross_entropy(models[rank](x), y).backward()
        optimizers[rank].step()

    expected, factor = train_with_owners(models, optimizers, take_step, 20, fragments, interval, 1, compress, scatter)
    assert factor > 1.2
    settings = {"fragments": fragments, "interval": interval, "overlap": interval, "scatter": scatter}
    settings["optimizer"] = Optimizer("adamw", {"lr": 0.05, "weight_decay": 0.3})
    program = bound("streaming_sgd", made, Exchange(codec), steps=20, lookahead=1, adaptive_rate=True, **settings)
    torch.testing.assert_close(simulate(program, 4)[0], expected, rtol=1e-8, atol=1e-10)


def wide():
    return nn.Sequential(nn.Linear(6, 300), nn.BatchNorm1d(300), nn.Tanh(), nn.Linear(300, 3)).double()


@pytest.mark.integration
@pytest.mark.parametrize("size", [1, 3, 5])
def test_shards_of_uncompressed_changes_give_the_gathered_mean(size):
    made = training(classes(wide, dtype=torch.float64), size, unequal=True)
    gathered, scattered = (
        simulate(bound("streaming_sgd", made, fragments=3, overlap=2, lookahead=1, scatter=each), size)
        for each in (False, True)
    )
    torch.testing.assert_close(scattered, gathered)


@pytest.mark.slow
@pytest.mark.parametrize("codec", [Int2(), SparseSign()], ids=str)
def test_the_errors_of_both_hops_leave_with_later_rounds(codec):
    # One step, and then rounds without progress, which can only make up for the rounding.
    made = training(classes(lambda: wide()[::3], dtype=torch.float64), 3)
    settings = {"fragments": 1, "steps": 200, "learning_rate": lambda step, size: float(step == 0)}
    exact = simulate(bound("streaming_sgd", made, **settings), 3)[0]
    ends = simulate(bound("streaming_sgd", made, Exchange(codec), scatter=True, **settings), 3)
    assert all(torch.equal(each, ends[0]) for each in ends)
    torch.testing.assert_close(ends[0], exact, rtol=0, atol=1e-6)


@pytest.mark.integration
@pytest.mark.parametrize("size", [4, 16])
def test_a_workers_traffic_does_not_grow_with_the_workers(size):
    made = training(classes(lambda: nn.Sequential(nn.Linear(6, 6000), nn.Linear(6000, 3)), n=200), size)
    trace = Trace(size)
    program = bound("streaming_sgd", made, Exchange(SparseSign()), steps=3, fragments=1, scatter=True)
    Simulator(size, Cluster(), trace=trace).run(program)
    bits = 8 * max(trace.sent_bytes) / made.layout.numel / 4  # three rounds, and the last one
    assert 1.5 < bits < 2.3


@pytest.mark.slow
@pytest.mark.parametrize("scatter", [False, True])
@pytest.mark.parametrize("step", [3, 4, 7])
def test_the_rate_and_the_residuals_resume_exactly(scatter, step):
    whole = Memory()
    settings = {"fragments": 2, "interval": 2, "overlap": 3, "steps": 12, "scatter": scatter, "adaptive_rate": True}
    made = training(classes(wide, dtype=torch.float64), 3)
    program = bound("streaming_sgd", made, Exchange(SparseSign()), **settings)
    ends = simulate(program, 3, recorder=whole)
    assert_same(simulate(program, 3, recorder=Memory(whole, step)), ends)


@pytest.mark.slow
@pytest.mark.parametrize("rate", [0.3, 0.7])  # one machine is stable up to 0.87
def test_a_rate_near_the_limit_of_stability_is_not_raised_beyond_it(rate):
    # Least squares with so much noise that the changes are independent until the model oscillates.
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(4096, 30, generator=generator)
    data = (x, torch.randn(4096, 1, generator=generator))
    made = training(Task(lambda: nn.Linear(30, 1), nn.functional.mse_loss, data, data), 8)
    settings = {"fragments": 1, "steps": 80, "batch": 256, "optimizer": Optimizer("sgd", {"lr": rate})}

    def find_loss(**more):
        weights = simulate(bound("streaming_sgd", made, **settings, **more), 8)[0]
        return float(nn.functional.mse_loss(x @ weights[:30, None] + weights[30], data[1]))

    with pytest.raises(RunError, match="not finite"):
        find_loss(learning_rate=lambda step, size: 8**0.7)
    assert find_loss(adaptive_rate=True) < 1.2


@pytest.mark.integration
def test_resuming_on_fewer_workers_loses_none_of_their_progress():
    whole = Memory()
    simulate(bound("streaming_sgd", training(size=3), overlap=3), 3, recorder=whole)
    program = bound("streaming_sgd", training(size=2), overlap=3, learning_rate=lambda step, size: 0.0)
    expected = (whole.kept[0, 5][1]["parameters"] + whole.kept[1, 5][1]["parameters"]) / 2
    torch.testing.assert_close(simulate(program, 2, recorder=Memory(whole, 5))[0], expected)


@pytest.mark.integration
def test_no_step_waits_for_a_link_that_carries_the_fragments():
    made = training(classes(lambda: nn.Sequential(nn.Linear(6, 1000), nn.Linear(1000, 3))), 2)
    rate = made.layout.numel / 2 / 4 / 0.008  # a fragment of 4 bits takes 8 ms, and a step 10 ms
    trace = Trace(2)
    program = bound("streaming_sgd", made, Exchange(Int4()), steps=40, fragments=4, overlap=2)
    Simulator(2, Cluster(seconds_per_sample=2e-3, uplink=rate, downlink=rate, latency=5e-3), trace=trace).run(program)
    assert 40 * 0.01 < trace.seconds < 40 * 0.01 + 5 * (0.008 + 0.005)  # one fragment is late, and four are final


def test_running_statistics_are_not_compressed():
    made = training(classes(lambda: nn.Sequential(nn.BatchNorm1d(6), nn.Linear(6, 3))), 2)
    norms = [nn.BatchNorm1d(6)]
    norms.append(copy.deepcopy(norms[0]))
    for step in range(7):
        for rank, norm in enumerate(norms):
            norm(made.train.take(made.batch(rank, step, 5).indices, made.rand)[0])
    expected = sum(torch.cat([norm.running_mean, norm.running_var]) for norm in norms) / 2
    end, _ = simulate(bound("streaming_sgd", made, Exchange(Int2()), lookahead=1), 2)
    found = [each for name, each in made.layout.views(end).items() if "running" in name]
    torch.testing.assert_close(torch.cat(found), expected)


@pytest.mark.integration
def test_more_fragments_than_entries_are_allowed():
    ends = simulate(bound("streaming_sgd", training(size=2), Exchange(Int4()), fragments=100), 2)
    assert torch.equal(*ends)


def test_a_change_that_is_not_finite_is_refused():
    program = bound("streaming_sgd", training(size=2), Exchange(Int4()), optimizer=Optimizer("sgd", {"lr": 1e38}))
    with pytest.raises(RunError):
        simulate(partial(program, learning_rate=lambda step, size: 3.0), 2)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"fragments": 0}, "at least 1"),
        ({"lookahead": -1}, "`lookahead` is a number of steps"),
        ({"overlap": 0}, "from 1 to `fragments`"),
        ({"fragments": 2, "overlap": 3}, "which is 2; got 3"),
        ({"exchange": Exchange(aggregator=partial(median, f=1))}, "takes the mean"),
        ({"interval": 0}, "`interval` is a number of steps"),
        ({"fragments": 2, "interval": 2, "overlap": 5}, "times `interval`, which is 4; got 5"),
        ({"scatter": True, "exchange": Exchange(ErrorFeedback(TopK(0.1)))}, "cuts messages into shards"),
        ({"exchange": Exchange(PowerSgd())}, "needs a state"),
        ({"exchange": Exchange(ErrorFeedback(TopK(0.1), momentum=0.9))}, "needs a state"),
        ({"exchange": Exchange(ErrorFeedback(TopK(0.1), decay=0.9))}, "needs a state"),
        ({"exchange": Exchange(Qsgd(levels=1))}, "would grow"),
    ],
)
def test_unsuitable_settings_are_refused(settings, message):
    with pytest.raises(RecipeError, match=message):
        make_plan(partial(streaming_sgd, **settings), 3)


class Observed(StreamAverager):
    """An averager that needs nothing of a script, and whose workers ask for a check in step 3."""

    handed_over = None

    def __init__(self, node, made, *others):
        plain = copy.copy(made)
        plain.script = None
        super().__init__(node, plain, *others)
        node.averager = self

    async def receive(self, fragment, sent, step):
        await super().receive(fragment, sent, step)
        self.is_check_due = step == 3

    async def hand_over(self, step):
        self.handed_over = step


class Chosen:
    """A node, and the crew, of a program that has chosen these rounds."""

    def __init__(self, node, **facts):
        self.node = node
        self.crew = self
        self.roster = None
        self.watched = []
        vars(self).update(facts)

    def __getattr__(self, name):
        return getattr(self.node, name)

    def get_averager_type(self):
        return Observed

    def watch(self, averager, *timing):
        self.watched.append(timing)


class Script(SimpleNamespace):
    """Keeps what the program has last told a script."""

    has_clock = is_uneven = False
    max_gain = None
    boost = 1.3
    largest_lr = 0.02

    def __init__(self, **attributes):
        super().__init__(**{"stream": Stream(), "laggards": Laggards(), "nodes": Nodes(), "data": Data()} | attributes)

    def set_factors(self, boost, stretch, adapts_rate):
        self.factors = (boost, stretch, adapts_rate)

    def offer_average(self, average, is_mean):
        self.offers_mean = is_mean


def run_chosen(script=None, facts=(), **settings):
    """Return the first of two nodes after steps of 2 seconds."""
    defaults = {"optimizer": Optimizer("adam", {}), "steps": 1, "batch": 4, "fragments": 1, "overlap": 1}
    other = copy.deepcopy(script)

    async def program(node):
        made = training(size=2)
        made.script = other if node.rank else script
        chosen = Chosen(node, **dict(facts))
        await streaming_sgd(chosen, made, Exchange(Int4()), **defaults | settings)
        return chosen

    return simulate(program, 2, Cluster(seconds_per_sample=0.5))[0]


def test_a_check_ends_the_rounds_early_and_hands_them_over():
    node = run_chosen(
        facts={"hands_over": True}, steps=5, adaptive_rate=True, learning_rate=lambda step, size: size + step / 4
    )
    assert node.averager.handed_over == 3
    assert node.averager.rate == 2 + 2 / 4


@pytest.mark.parametrize(("adaptive_rate", "boost"), [(False, 1.3), (True, 1.0)])
def test_a_script_keeps_its_fixed_boost_unless_the_rate_adapts(adaptive_rate, boost):
    script = Script()
    node = run_chosen(script, adaptive_rate=adaptive_rate, lookahead=0.0 if adaptive_rate else 0.75)
    assert script.factors == (boost, 1 if adaptive_rate else 1 + 0.75 / 1.5, adaptive_rate)
    assert script.offers_mean
    assert node.averager.rate == script.largest_lr
    assert not node.watched


def test_the_crew_gets_the_time_of_each_step_of_a_script_with_a_clock():
    script = Script(has_clock=True)
    node = run_chosen(script, interval=3, load_balancing=True, adaptive_rate=True)
    assert script.factors[1] == 1  # the lookahead builds up from the first step on
    assert node.watched == [(1, pytest.approx(2), 3)]
    assert node.averager.conditions.efforts == (Effort(), Effort())


def test_a_script_with_followers_learns_whether_it_is_behind_and_a_skipped_step_is_not_timed():
    efforts = (Effort(), Effort(speed=0.5))
    script = Script(has_clock=True, laggards=Laggards({1: 0.5}, sits_out=True))
    roster = SimpleNamespace(list_efforts=lambda: efforts, spacing=1)
    node = run_chosen(script, {"roster": roster}, load_balancing=True, adaptive_rate=True)
    assert script.laggards.is_behind == node.averager.is_behind
    assert node.averager.conditions.efforts == efforts
    assert node.watched == [(1, 0, 1)]


def test_no_rate_is_measured_while_some_scripts_lack_inputs():
    assert run_chosen(Script(is_uneven=True)).averager.rate is None


def test_a_clock_that_begins_during_a_step_is_noticed():
    class Starting(Script):
        @property
        def has_clock(self):
            return hasattr(self, "factors")

    assert len(run_chosen(Starting()).watched) == 1
