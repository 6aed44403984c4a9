from __future__ import annotations

from collections import Counter

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.errors import RecipeError, RunError
from quorate.core.prng import Rand
from quorate.training.elastic_sampler import ElasticSampler, ElasticTraining
from tests.tiny import classes

changes = st.lists(
    st.tuples(
        st.lists(st.integers(1, 5), min_size=1, max_size=4),  # the members' sizes
        st.integers(0, 4),  # steps that they commit
        st.booleans(),  # whether they take samples for one more, and are killed before its commit
    ),
    min_size=1,
    max_size=8,
)


@pytest.mark.integration
@given(n=st.integers(1, 30), seed=st.integers(0, 10**6), changes=changes)
def test_each_sample_is_used_once_per_epoch_when_workers_join_or_leave(n, seed, changes):
    cursor, used, step, position = ElasticSampler(n, Rand(seed)), [], 0, 0
    for sizes, commits, killed in changes:
        cursor.divide(step, position, sizes)
        weights = cursor.weights or [1 / len(sizes)] * len(sizes)
        assert sum(weights) == pytest.approx(1)
        assert weights == pytest.approx([size / sum(sizes) for size in sizes])
        for _ in range(commits):
            for rank, size in enumerate(sizes):
                taken = cursor.slice(rank, step)
                assert taken.shape == (size,)
                used += taken.tolist()
            step += 1
        if killed:
            for rank in range(len(sizes)):
                cursor.slice(rank, step)
        position = cursor.position(step)
        assert position == len(used)
    for first in range(0, len(used), n):
        epoch = used[first : first + n]
        assert max(Counter(epoch).values()) == 1
        assert len(epoch) == n or first + n > len(used)


@given(n=st.integers(2, 30), seed=st.integers(0, 10**6))
def test_the_order_is_new_each_epoch_and_the_same_for_all_workers(n, seed):
    cursor, other = ElasticSampler(n, Rand(seed)), ElasticSampler(n, Rand(seed))
    for epoch in (1, 0, 1):
        assert cursor.order(epoch).sort().values.tolist() == list(range(n))
        assert torch.equal(cursor.order(epoch), other.order(epoch))


def shared(batch=4) -> ElasticTraining:
    return ElasticTraining(classes(n=40), Rand(0), batch)


def test_a_worker_may_have_a_batch_size_of_its_own():
    training = shared()
    training.divide(7, 20, [0, 9, 0])
    sizes = [training.batch(rank, 7, 4).size for rank in range(3)]
    assert sizes == [4, 9, 4]
    assert training.weights == (4 / 17, 9 / 17, 4 / 17)
    together = torch.cat([training.batch(rank, 7, 4).indices for rank in range(3)])
    assert torch.equal(together, training.cursor.order(0)[20:37])
    assert (training.samples_used(7), training.samples_used(9), training.last_batch) == (20, 54, 7)


def test_all_data_is_divided_evenly():
    training = shared("full")
    training.divide(0, 0, [0, 0, 0])
    batches = [training.batch(rank, 1, "full") for rank in range(3)]
    assert [batch.size for batch in batches] == [14, 13, 13]
    assert torch.equal(torch.cat([batch.indices for batch in batches]), training.cursor.order(1))
    with pytest.raises(RecipeError, match='with batch = "full", the data is divided evenly'):
        training.divide(0, 0, [0, 5])


def test_equal_workers_have_no_weights():
    training = shared()
    training.divide(0, 0, [0, 0])
    assert training.weights is None


def test_a_program_that_requests_another_batch_size_is_refused():
    training = shared()
    with pytest.raises(RunError, match="setting `batch`, which is 4, but the program requested a batch of 5"):
        training.batch(0, 0, 5)


def test_initial_parameters_are_those_of_other_runs():
    from tests.tiny import training

    assert torch.equal(shared().initial(), training(classes(n=40), 2).initial())
