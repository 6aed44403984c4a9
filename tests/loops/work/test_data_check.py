"""What the processes conclude from the contents of their data."""

from __future__ import annotations

import os
import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, Subset, SubsetRandomSampler, TensorDataset

from quorate.core.errors import QuorateError
from quorate.loops.work.data_check import Verdict, compare_data, require_no_overlap
from quorate.loops.work.items import is_sequence
from quorate.loops.work.loaders import has_indices
from quorate.loops.work.streams import Begun
from tests.loops.work.stand_ins import run_together

ROWS = torch.randn(600, 3, generator=torch.Generator().manual_seed(0))
LABELS = (ROWS[:, 0] > 0).long()


class Rows:
    def __init__(self, indices, read=lambda index: (ROWS[index], LABELS[index])):
        self.indices = indices
        self.read = read

    def __len__(self):
        return len(self.indices)

    def __getitem__(self, index):
        return self.read(self.indices[index])


class Stream(IterableDataset):
    def __init__(self, list_indices):
        self.list_indices = list_indices

    def __iter__(self):
        return (ROWS[each] for each in self.list_indices())


class Wrapper:
    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        return iter(self.loader)


def shuffle_secretly(indices):
    return random.SystemRandom().sample(indices, len(indices))


LOADERS = {
    "sampler": lambda kept: DataLoader(TensorDataset(ROWS), 8, sampler=SubsetRandomSampler(kept)),
    "subset": lambda kept: DataLoader(Subset(TensorDataset(ROWS), kept), 8, shuffle=True),
    "copy": lambda kept: DataLoader(TensorDataset(ROWS[kept], LABELS[kept]), 8, shuffle=True),
    "objects": lambda kept: DataLoader(Rows(kept, lambda index: SimpleNamespace(store={"x": ROWS[index]})), None),
    "texts": lambda kept: [{"text": f"row {each}"} for each in kept],
    "array": lambda kept: ROWS[kept].numpy(),
    "batches": lambda kept: list(zip(ROWS[kept].split(8), LABELS[kept].split(8), strict=True)),
    "stream": lambda kept: DataLoader(Stream(lambda: kept), 8),
    "shuffling stream": lambda kept: DataLoader(Stream(lambda: random.sample(kept, len(kept))), 8),
    "wrapper": lambda kept: Wrapper(DataLoader(ROWS[kept], 8, shuffle=True)),
}


def compare(make, size=2):
    """Return the verdict on which all ranks agree, or their error."""

    def run(rank, gather):
        torch.manual_seed(rank)
        data = make(rank)
        return compare_data(data if is_sequence(data) or has_indices(data) else Begun(data), gather)

    first, *others = run_together(run, size)
    assert all(str(each) == str(first) for each in others)
    return first


def draw(rank, count=480):
    return random.Random(rank).sample(range(600), count)


@pytest.mark.slow
@pytest.mark.parametrize("kind", LOADERS)
def test_equal_disjoint_and_overlapping_data_are_told_apart(kind):
    make = LOADERS[kind]
    assert compare(lambda rank: make(draw(0))) == Verdict.SAME
    assert compare(lambda rank: make(list(range(rank, 600, 3))), size=3) == Verdict.SPLIT
    assert compare(lambda rank: make(draw(rank, 600))) == Verdict.OTHER_ORDER
    error = compare(lambda rank: make(draw(rank // 2)), size=3)
    assert isinstance(error, QuorateError)
    assert "torch.manual_seed(0)" in error.hint


@pytest.mark.parametrize("kind", ["sampler", "copy", "stream"])
def test_parts_that_share_a_few_samples_as_padding_are_split(kind):
    assert compare(lambda rank: LOADERS[kind](list(range(295 * rank, 305 + 295 * rank)))) == Verdict.SPLIT


def test_samples_that_are_equal_by_chance_are_no_overlap():
    values = torch.randint(40, (2, 3000), generator=torch.Generator().manual_seed(0))
    assert compare(lambda rank: DataLoader(values[rank], 8)) == Verdict.SPLIT


def test_data_that_only_end_at_different_rows_are_no_hold_out():
    assert compare(lambda rank: DataLoader(ROWS[: 400 + 100 * rank], 8, shuffle=True)) == Verdict.OTHER_ORDER


class Flipped(Rows):
    def __init__(self, indices, draws, has_label=True):
        super().__init__(indices)
        self.transforms = [SimpleNamespace(draws=draws)]
        self.has_label = has_label

    def __getitem__(self, index):
        row, label = super().__getitem__(index)
        row = row + self.transforms[0].draws.random()
        return (row, label) if self.has_label else row


@pytest.mark.integration
@pytest.mark.parametrize("make_draws", [lambda rank: random, random.Random, np.random.default_rng])
def test_augmentations_hide_no_difference_and_keep_their_random_numbers(make_draws):
    datasets = [Flipped(draw(0), make_draws(rank)) for rank in range(2)]
    assert compare(lambda rank: DataLoader(datasets[rank], 8)) == Verdict.SAME
    if make_draws(1) is not random:
        assert datasets[1].transforms[0].draws.random() == make_draws(1).random()
    assert isinstance(compare(lambda rank: DataLoader(Flipped(draw(rank), make_draws(rank)), 8)), QuorateError)


def test_the_parts_that_no_seed_controls_are_left_out():
    secret = SimpleNamespace(random=lambda: os.urandom(1)[0] + os.urandom(1)[0] / 256)
    assert compare(lambda rank: DataLoader(Flipped(draw(0), secret), 8)) == Verdict.SAME
    assert compare(lambda rank: Wrapper(DataLoader(Flipped(draw(0), secret), 8))) == Verdict.SAME
    assert compare(lambda rank: DataLoader(Flipped(draw(0), secret, has_label=False), 8)) == Verdict.UNKNOWN


@pytest.mark.integration
def test_a_stream_whose_order_no_seed_controls_is_compared_by_its_samples():
    def make(indices):
        return DataLoader(Stream(lambda: shuffle_secretly(indices)), 8)

    assert compare(lambda rank: make(draw(0))) == Verdict.OTHER_ORDER
    assert compare(lambda rank: make(list(range(rank, 600, 2)))) == Verdict.SPLIT
    assert isinstance(compare(lambda rank: make(draw(rank))), QuorateError)


def test_a_sampler_that_draws_other_samples_in_each_lap_is_no_hold_out():
    class Draws:
        def __len__(self):
            return 300

        def __iter__(self):
            return iter(shuffle_secretly(list(range(600)))[:300])

    assert compare(lambda rank: DataLoader(ROWS, 8, sampler=Draws())) == Verdict.OTHER_DRAWS


def test_a_generator_is_read_no_further_than_its_first_item_and_loses_none():
    def run(rank, gather):
        read = []
        source = Begun(read.append(each) or each for each in range(rank, 6, 2))
        return compare_data(source, gather), len(read), list(source.resume())

    assert run_together(run) == [(Verdict.OTHER_START, 1, [0, 2, 4]), (Verdict.OTHER_START, 1, [1, 3, 5])]


@pytest.mark.slow
@pytest.mark.parametrize("convert", [torch.tensor, np.array, lambda kept: ROWS[kept], LOADERS["subset"]])
def test_a_hold_out_is_found_among_the_variables_of_a_loop_over_steps(convert):
    def run(rank, gather, count):
        harmless = {"rows": ROWS, "noise": torch.randn(100, 2), "order": torch.randperm(600), f"own{rank}": ROWS}
        return require_no_overlap({**harmless, "kept": convert(draw(rank, count))}, gather)

    assert run_together(lambda *given: run(*given, count=600)) == [None, None]
    assert all("in `kept`" in str(each) for each in run_together(lambda *given: run(*given, count=480)))
