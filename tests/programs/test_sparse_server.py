from __future__ import annotations

from functools import partial
from math import inf

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.core.messages import Visibility
from quorate.engines.simulator.simulator import Simulator
from quorate.engines.trace import Trace
from quorate.exchange.aggregators import needs
from quorate.exchange.codecs.chain import Chain
from quorate.exchange.exchange import Exchange
from quorate.programs import make_plan
from quorate.programs.sparse_server import sparse_server
from quorate.tasks.embeddings import Rows
from quorate.training.optimizer import Optimizer
from tests.programs.staleness import STEADY, Noted
from tests.tasks.embeddings.tables import gradient_of, in_a_plain_loop, table_task, table_training, whole

SGD = Optimizer("sgd", {"lr": 0.5})
ADAM = Optimizer("adam", {"lr": 0.01})
CHOICES = [
    (SGD, torch.optim.SGD),
    (Optimizer("adagrad", {"lr": 0.1, "initial_accumulator_value": 0.1}), torch.optim.Adagrad),
    (Optimizer("sgd", {"lr": 0.1, "momentum": 0.9, "weight_decay": 0.1}), torch.optim.SGD),
    (ADAM, torch.optim.Adam),
]


def run(
    size, *, servers=1, colocated=True, memory=None, cluster=STEADY, steps=7, check_aliasing=False, trace=None, **more
):
    total = size if colocated else size + servers
    made = more.pop("made", None) or table_training(size=size)
    given = {"optimizer": SGD, "steps": steps, "batch": 6, "servers": servers, "colocated": colocated} | more
    given |= {"barrier": getattr(memory or Noted(), "every", 0) or steps}
    program = partial(sparse_server, training=made, exchange=Exchange(), **given)
    ends = Simulator(
        total, cluster, recorder=memory or Noted(), check_aliasing=check_aliasing, trace=trace or Trace(total)
    ).run(program)
    assert all(len(each.ids) == 0 for each in ends[1:] if each is not None)
    return ends[0]


def assert_same(one, other):
    assert all(map(torch.equal, one, other))


def assert_close(held: Rows, table):
    touched = torch.zeros(len(table), dtype=torch.bool)
    touched[held.ids] = True
    assert torch.equal(held.ids, held.ids.unique())
    torch.testing.assert_close(held.rows, table[held.ids], rtol=1e-10, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(("optimizer", "kind"), CHOICES)
@pytest.mark.parametrize("width", [1, 4])
@pytest.mark.parametrize(("size", "servers", "colocated"), [(1, 1, True), (2, 2, True), (3, 1, False), (4, 3, True)])
def test_ends_where_a_plain_loop_over_the_whole_table_ends(optimizer, kind, width, size, servers, colocated):
    made = table_training(table_task(width), size)
    held = run(size, servers=servers, colocated=colocated, made=made, optimizer=optimizer)
    table = in_a_plain_loop(made, kind, 7, 6, **optimizer.settings)
    assert_close(held, table)
    moved = (table != whole(made)).any(dim=1).nonzero().squeeze(1)
    assert set(moved.tolist()) <= set(held.ids.tolist())
    assert len(held.ids) < made.task.rows / 2


def test_an_update_of_an_asynchronous_worker_is_applied_when_it_arrives():
    """Two workers of which one is twice as fast: the order of pushes is known, and so is every read."""
    made = table_training(size=2, unequal=False)
    cluster = Cluster(seconds_per_sample=1e-3, latency=1e-9, node=[{"ranks": (1,), "seconds_per_sample": 2.1e-3}])
    x = whole(made)
    read, done = [x, x], [0, 0]
    for rank in (0, 0, 1, 0, 0, 1, 1, 1):
        x = x - 0.5 / 2 * gradient_of(made, read[rank], rank, done[rank], 6)[0]
        read[rank], done[rank] = x, done[rank] + 1
    held = run(2, made=made, cluster=cluster, staleness=inf, steps=4, memory=Noted(every=0))
    assert_close(held, x)


@pytest.mark.slow
@settings(max_examples=40)
@given(
    seed=st.integers(0, 10**6),
    size=st.integers(2, 5),
    servers=st.integers(1, 2),
    colocated=st.booleans(),
    staleness=st.sampled_from([0, 1, 2, 3, 7, inf]),
    sigma=st.floats(0.1, 3),
)
def test_no_read_is_older_than_the_bound(seed, size, servers, colocated, staleness, sigma):
    speeds = {"name": "lognormal", "median": 1e-3, "sigma": sigma, "drawn": "step"}
    cluster = Cluster(seconds_per_sample=speeds, latency=1e-4)
    noted = Noted()
    made = table_training(size=size, seed=seed)
    chosen = {"servers": servers, "colocated": colocated, "staleness": staleness, "steps": 11}
    run(size, made=made, cluster=cluster, memory=noted, **chosen)
    assert len(noted.staleness) == size * 11
    assert max(noted.staleness.values()) <= staleness
    assert all(noted.staleness[rank, step] == 0 for rank in range(size) for step in (5, 10, 11))


@pytest.mark.integration
@pytest.mark.parametrize("staleness", [1, 3, inf])
def test_fast_worker_reaches_the_staleness_bound(staleness):
    noted = Noted(every=0)
    cluster = Cluster(seconds_per_sample=1e-3, latency=1e-6, node=[{"ranks": (2,), "seconds_per_sample": 4e-3}])
    run(3, made=table_training(size=3, unequal=False), staleness=staleness, cluster=cluster, memory=noted, steps=20)
    assert max(noted.staleness.values()) == (15 if staleness == inf else staleness)


@pytest.mark.slow
@pytest.mark.parametrize("step", [5, 10])
@pytest.mark.parametrize("colocated", [True, False])
@pytest.mark.parametrize("staleness", [0, 2, inf])
@pytest.mark.parametrize("optimizer", [ADAM, SGD])
def test_a_run_is_resumed_from_a_checkpoint(step, colocated, staleness, optimizer):
    chosen = {"servers": 2, "colocated": colocated, "staleness": staleness, "optimizer": optimizer, "steps": 11}
    whole_run = Noted()
    end = run(3, memory=whole_run, **chosen)
    rest = Noted(whole_run, step)
    assert_same(run(3, memory=rest, **chosen), end)
    assert min(done for _, done in rest.losses) == step + 1


@pytest.mark.slow
@pytest.mark.parametrize("staleness", [0, 2, inf])
@pytest.mark.parametrize("colocated", [True, False])
@pytest.mark.usefixtures("shared_tensors")
def test_gives_the_same_bits_with_aliasing_checks(staleness, colocated):
    chosen = {"servers": 2, "colocated": colocated, "staleness": staleness, "optimizer": ADAM, "memory": Evaluated()}
    assert_same(run(3, check_aliasing=True, **chosen), run(3, **chosen))


class Evaluated(Noted):
    """A recorder that wants parameters at every third step."""

    def evaluates(self, step):
        return step % 3 == 0


@pytest.mark.integration
@pytest.mark.parametrize("servers", [1, 2])
def test_the_rows_of_the_test_are_read_when_an_evaluation_is_due(servers):
    made, memory = table_training(), Evaluated(every=0)
    end = run(3, servers=servers, made=made, memory=memory)
    assert_same(run(3, servers=servers, made=made), end)
    assert {key for key, (_, own) in memory.kept.items() if "parameters" in own} == {(0, 3), (0, 6)}
    for step in (3, 6):
        table = in_a_plain_loop(made, torch.optim.SGD, step, 6, lr=0.5)
        read = memory.kept[0, step][1]["parameters"]
        torch.testing.assert_close(read, table[made.test_ids], rtol=1e-10, atol=1e-12)
        measured = made.evaluate(read)
        assert measured["test_loss"] == pytest.approx(
            float(made.task.loss(made.task.model(table, made.task.test.x), made.task.test.y))
        )


def test_bytes_are_those_of_the_touched_rows():
    made, trace = table_training(size=1), Trace(2)
    held = run(1, colocated=False, made=made, trace=trace, memory=Noted(every=0))
    touched = [made.batch(0, step, 6, 1) for step in range(7)]
    rows = sum(len(each.ids[0]) for each in touched)
    row = 8 * made.task.width
    up = rows * (row + 8) + 8 * 16 + 16  # a gradient and an id each; clocks; the end
    down = rows * row + 8 * 8 + len(held.ids) * (row + 8) + 8
    assert trace.links == {(0, 1): [up, 9], (1, 0): [down, 9]}


@pytest.mark.integration
def test_the_size_of_the_table_changes_no_message():
    links = []
    for rows in (1 << 10, 1 << 40):
        task = table_task(rows=1 << 10)
        trace = Trace(3)
        made = table_training(type(task)(**{**vars(task), "rows": rows}))
        run(3, made=made, trace=trace)
        links.append(trace.links)
    assert links[0] == links[1]


@pytest.mark.integration
@pytest.mark.parametrize("staleness", [0, inf])
def test_the_run_continues_without_a_worker_that_fails(staleness):
    event = {"kind": "crash", "at": 0.03, "ranks": (1,)}
    cluster = Cluster(seconds_per_sample=1e-3, latency=1e-4, event=(event,), detection=0.01)
    noted = Noted(every=0)
    noted.leave = lambda rank, now: None
    held = run(3, colocated=False, cluster=cluster, memory=noted, steps=12, staleness=staleness)
    assert max(step for rank, step in noted.kept if rank == 1) < 12
    assert {step for rank, step in noted.kept if rank == 0} == set(range(1, 13))
    assert bool(held.rows.isfinite().all())


@needs(Visibility.INDIVIDUAL)
def compares(updates, weights=None):
    """Compare the updates of a round."""


@pytest.mark.parametrize(
    ("given_ones", "says"),
    [
        ({"servers": 5}, "5 servers of 4 ranks leave no rank to train"),
        ({"staleness": 1.5}, "a whole number, or inf; got 1.5"),
        ({"optimizer": Optimizer("adafactor")}, "`adafactor` needs whole layers"),
        ({"exchange": Exchange(Chain(()))}, "supports no codec\nhint: leave out [[codec]]"),
        ({"exchange": Exchange(aggregator=compares)}, "`sparse_server` sums gradients row by row"),
    ],
)
def test_invalid_settings_are_refused(given_ones, says):
    chosen = {"optimizer": SGD, "servers": 1, "colocated": True, "staleness": 0} | given_ones
    exchange = chosen.pop("exchange", Exchange())
    with pytest.raises(RecipeError) as error:
        make_plan(partial(sparse_server, **chosen), 4, exchange=exchange)
    assert says in str(error.value)
