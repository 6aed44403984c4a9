from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, Subset

from quorate.loops.script.same_data import is_split, summarize_contents

DATA = [5, 6, 7]


class Computed:
    def __init__(self, read):
        self.read = read

    def __len__(self):
        return 3

    def __getitem__(self, index):
        return self.read()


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
