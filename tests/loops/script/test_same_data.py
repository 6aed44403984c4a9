from __future__ import annotations

import os
import random
from itertools import count
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset, RandomSampler, Subset

from quorate.loops.script._same_data import compute_fingerprint, is_split, may_select_samples, summarize_contents

DATA = [5, 6, 7]


class Computed:
    def __init__(self, read):
        self.read = read

    def __len__(self):
        return 3

    def __getitem__(self, index):
        return self.read()


class Stream(IterableDataset):
    def __iter__(self):
        return iter(DATA)

    def __getitem__(self, index):
        return DATA[index]


class StreamByRank(Stream):
    def __iter__(self):
        return iter(DATA[torch.distributed.get_rank() :: 2])


class StreamByEnvironment(Stream):
    def __iter__(self):
        return iter(DATA[int(os.environ["RANK"]) :: 2])


@pytest.mark.parametrize("size", [1, 2])
def test_a_loader_is_split_if_any_of_its_parts_counts_several_processes(size):
    sampler = DistributedSampler(DATA, size, 0)
    loaders = [
        sampler,
        DataLoader(DATA, sampler=sampler),
        DataLoader(DATA, batch_sampler=BatchSampler(sampler, 2, False)),
        SimpleNamespace(world_size=1, base_dataloader=SimpleNamespace(num_processes=size)),
        SimpleNamespace(dataset=SimpleNamespace(_distributed=SimpleNamespace(world_size=size))),
    ]
    assert list(map(is_split, loaders)) == [size == 2] * 5


def test_a_stream_is_split_if_it_reads_its_rank():
    datasets = [DATA, Stream(), StreamByRank(), StreamByEnvironment()]
    assert [is_split(DataLoader(each)) for each in datasets] == [False, False, True, True]


@pytest.mark.parametrize(
    "convert",
    [list, torch.tensor, np.array, DataLoader, lambda rows: [{"x": object(), "y": str(each)} for each in rows]],
)
def test_the_fingerprint_depends_on_the_first_sample_alone(convert):
    datasets = [convert(each) for each in ([1.5, 2], [1.5, 3], [2.5, 2])]
    first, same, other = map(compute_fingerprint, datasets)
    assert first == same != other


def test_random_augmentation_has_a_fingerprint_and_uses_up_no_random_numbers():
    before = random.getstate()
    assert compute_fingerprint(DataLoader(Computed(lambda: (random.random(), torch.rand(1))))) != 0
    assert random.getstate() == before


def test_data_without_a_repeatable_first_sample_have_no_fingerprint():
    unknown = [[], {0: 5}, DataLoader(Stream()), DataLoader({"key": 5}), DataLoader(Computed(count().__next__))]
    assert list(map(compute_fingerprint, unknown)) == [0] * 5


def test_only_ranges_and_custom_samplers_may_select_samples():
    class OwnBatches(BatchSampler):
        pass

    whole = [DATA, DataLoader(DATA), DataLoader(DATA, shuffle=True), DataLoader(DATA, batch_size=None)]
    selecting = [
        range(3),
        DataLoader(DATA, sampler=[1]),
        DataLoader(DATA, sampler=[1], batch_size=None),
        DataLoader(DATA, batch_sampler=BatchSampler([1], 2, False)),
        DataLoader(DATA, batch_sampler=OwnBatches(RandomSampler(DATA), 2, False)),
    ]
    assert not any(map(may_select_samples, whole))
    assert all(map(may_select_samples, selecting))


@pytest.mark.parametrize("convert", [list, tuple, torch.tensor, np.array, lambda rows: Subset(DATA, rows)])
def test_a_summary_depends_on_the_length_and_the_first_two_entries(convert):
    contents = ([1, 2, 3], [1, 2, 9], [9, 2, 3], [1, 9, 3], [1, 2, 3, 4])
    first, *others = (summarize_contents(convert(each)) for each in contents)
    assert [each == first for each in others] == [True, False, False, False]


def test_a_summary_tells_paths_numbers_and_ranges_apart():
    assert len(set(map(summarize_contents, ["a", "b", 0.5, 1.5, range(0, 4, 2), range(1, 4, 2)]))) == 6


@pytest.mark.parametrize("wrap", [lambda inner: [inner], Computed])
def test_a_summary_looks_five_levels_deep(wrap):
    pair = [1, 2]
    for depth in range(1, 7):
        pair = list(map(wrap, pair))
        assert (summarize_contents(pair[0]) != summarize_contents(pair[1])) == (depth <= 5)


def test_a_summary_ignores_what_holds_no_rows():
    ignored = [None, SimpleNamespace(rank=1), torch.tensor(1), torch.eye(3).to_sparse()]
    assert len(set(map(summarize_contents, ignored))) == 1
