"""Stacking and hashing of lazily read samples."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from quorate.core.errors import DataError
from quorate.tasks.data import Data, reading
from quorate.tasks.data.reading import (
    digest_batch,
    is_one_row,
    load_into_memory,
    require_repeatable,
    stack_samples,
    varies,
)
from quorate.tasks.data.samples import Samples

X = torch.arange(6, dtype=torch.float64).view(3, 2)
Y = torch.tensor([7, 5, 9])
PAIRS = list(zip(X, Y, strict=True))


class Computed:
    """A data set whose inputs are a function of the position."""

    def __init__(self, length, compute):
        self.length = length
        self.compute = compute

    def __len__(self):
        return self.length

    def __getitem__(self, position):
        return torch.tensor([float(self.compute(position))]), 0


@pytest.mark.parametrize("data", [Samples(PAIRS), Data(X, Y)], ids=["lazy", "tensors"])
def test_samples_are_stacked_in_the_order_of_their_positions(data):
    torch.testing.assert_close(stack_samples(data, torch.tensor([2, 0])), (X[[2, 0]], Y[[2, 0]]))


def test_only_a_tensor_of_length_1_is_one_row():
    assert is_one_row(X[:1])
    assert not any(map(is_one_row, [X, Y[0], Y[:, None], np.ones(1), [1]]))


@pytest.mark.parametrize("odd", [torch.ones(1), "text"], ids=["shorter", "no tensor"])
def test_one_odd_input_prevents_only_the_stacking_of_inputs(odd):
    data = Samples([PAIRS[0], (odd, Y[1]), PAIRS[2]])
    torch.testing.assert_close(stack_samples(data, torch.arange(3)), (None, Y))
    assert load_into_memory(data) is data


def test_samples_with_targets_of_unequal_lengths_stay_lazy():
    data = Samples([(X[0], Y), (X[1], Y[:1])])
    assert load_into_memory(data) is data


@pytest.mark.parametrize(("limit", "fits"), [(X.nbytes, True), (X.nbytes - 1, False)])
def test_the_limit_of_memory_is_for_all_rows_together(monkeypatch, limit, fits):
    monkeypatch.setattr(reading, "_MOST_BYTES", limit)
    assert load_into_memory(Samples(PAIRS)).in_memory == fits


def test_loaded_samples_keep_their_owners_and_weights():
    data = Samples(PAIRS, key=torch.tensor([1, 0, 1]), sampling_weights=torch.tensor([1.0, 2, 4]))
    loaded = load_into_memory(data)
    torch.testing.assert_close(
        (loaded.x, loaded.y, loaded.key, loaded.sampling_weights), (X, Y, data.key, data.sampling_weights)
    )
    assert load_into_memory(loaded) is loaded


def test_different_batches_have_different_digests():
    values = [1, 2, "1", b"1", 1.5, None, int, float, X, X + 1, X.view(2, 3), np.ones(2), np.zeros(2)]
    containers = [[], {}, [1, 2], [2, 1], [[1], 2], [("a", 1)], {"a": 1}, {"a": 2}, {"b": 1}]
    batches = [*values, *containers, SimpleNamespace(a=1), SimpleNamespace(a=2)]
    assert len(set(map(digest_batch, batches))) == len(batches)


def test_a_digest_depends_neither_on_the_order_of_keys_nor_on_the_storage():
    assert digest_batch({"a": X.to_sparse(), "b": np.int64(3)}) == digest_batch({"b": 3, "a": X})


def test_seeded_transforms_vary_but_are_repeatable():
    data = Samples(Computed(2, lambda _: torch.rand(())))
    require_repeatable(data)
    assert varies(data, torch.arange(2), second_seed=1)
    assert not varies(Data(X, Y), torch.arange(2), second_seed=1)


def test_a_sample_with_state_is_refused_only_among_the_given_positions():
    counter = iter(range(100))
    data = Samples(Computed(4, lambda position: next(counter) if position == 3 else 0))
    require_repeatable(data, torch.tensor([2, 0]))
    with pytest.raises(DataError, match="read again"):
        require_repeatable(data)


def test_16_probes_are_spread_over_all_samples():
    read = set()

    def note(position):
        read.add(position)
        return 0

    require_repeatable(Samples(Computed(48, note)))
    assert read == set(range(0, 48, 3))
