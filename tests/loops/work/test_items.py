"""Which items of a pass each process gets."""

from __future__ import annotations

import random
from itertools import islice

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from quorate.loops.script.clock import Place
from quorate.loops.work.items import Counts, Items
from quorate.programs.rounds.messages import Cursor
from tests.loops.work.stand_ins import place_in_federation


class Stream(IterableDataset):
    def __init__(self, count):
        self.count = count

    def __iter__(self):
        return iter(range(self.count))


class SizedStream(Stream):
    def __len__(self):
        return self.count


def take(items, count):
    return [int(items.take(0)) for _ in range(count)]


@pytest.mark.parametrize(
    "data",
    [
        range(10),
        torch.arange(10),
        DataLoader(range(10)),
        DataLoader(range(10), batch_size=None),
        Stream(10),
        DataLoader(range(10), sampler=Stream(10)),
        DataLoader(SizedStream(10)),
    ],
)
def test_items_are_dealt_in_turn_and_the_turn_moves_with_each_pass(data):
    found = [take(Items(data, Place(1, 3, seed=0), number), 3) for number in range(3)]
    assert found == [[1, 4, 7], [2, 5, 8], [0, 3, 6]]


@pytest.mark.parametrize("data", [range(10), torch.arange(10), torch.arange(10).numpy()])
def test_each_further_lap_has_all_items_in_a_new_order(data):
    columns = [take(Items(data, Place(rank, 3, seed=0), 0), 10) for rank in range(3)]
    dealt = [item for row in zip(*columns, strict=True) for item in row]
    laps = {tuple(dealt[start : start + 10]) for start in (0, 10, 20)}
    assert [sorted(each) for each in laps] == [list(range(10))] * 3


def test_a_shuffled_order_depends_on_the_seed_and_the_pass():
    loader = DataLoader(range(20), shuffle=True)
    orders = {tuple(take(Items(loader, Place(0, 1, seed), number), 6)) for seed in (0, 1) for number in (0, 1)}
    assert len(orders) == 4


def test_unexpected_workers_get_orders_of_their_own():
    orders = {tuple(take(Items(range(30), Place(number, 2, 0, is_fixed=False), 0), 6)) for number in (0, 2, 4)}
    assert len(orders) == 3


def test_a_loader_loads_only_the_own_batches_and_stays_unchanged():
    loaded = []
    loader = DataLoader(range(7), batch_size=2, collate_fn=loaded.append)
    items = Items(loader, Place(1, 2, seed=0), 0)
    items.take(0)
    items.take(1)
    assert loaded == [[2, 3], [6]]
    assert list(loader.batch_sampler) == [[0, 1], [2, 3], [4, 5], [6]]


def test_a_change_of_the_loader_holds_in_the_next_pass():
    loader = DataLoader(range(8), batch_size=2, collate_fn=min)
    assert take(Items(loader, Place(0, 1, seed=0), 0), 2) == [0, 2]
    loader.collate_fn = max
    assert take(Items(loader, Place(0, 1, seed=0), 1), 2) == [1, 3]


@pytest.mark.parametrize(("most_samples", "unread"), [(12, 0), (11, 8)])
def test_the_order_of_too_many_samples_is_not_read_in_advance(monkeypatch, most_samples, unread):
    class Sampler(list):
        def __iter__(self):
            return order

    monkeypatch.setattr("quorate.loops.work.items._LISTED", most_samples)
    order = iter(range(12))
    loader = DataLoader(range(12), batch_size=2, sampler=Sampler(range(12)))
    assert Items(loader, Place(1, 2, seed=0), 0).take(0).tolist() == [2, 3]
    assert len(list(order)) == unread


def test_fast_workers_divide_the_rest_of_a_slow_one_in_the_first_lap_only():
    # The mean speed is 2.5 / 3, so the slow worker reaches int(7 * 0.6) = 4 of its items 1, 4, ..., 19.
    slow = [take(Items(range(21), Place(rank, 3, 0, get_speeds=lambda: {0: 0.5}), 4), 20) for rank in range(3)]
    equal = [take(Items(range(21), Place(rank, 3, 0), 4), 20) for rank in range(3)]
    assert slow == [equal[0], [*equal[1][:7], 13, 19, *equal[1][7:18]], [*equal[2][:7], 16, *equal[2][7:19]]]


def test_a_group_skips_only_items_that_a_process_has_seen_and_never_the_last():
    items = Items(range(8), Place(0, 3, seed=0), 0)
    for expected in (0, 3, 6, 7):
        assert items.last_reachable == expected
        items.take(0)
    assert Items(range(8), Place(0, 3, seed=0, is_fixed=False), 0).last_reachable == 7


@pytest.mark.parametrize(("data", "following", "reachable"), [(range(20), 4, 6), (Stream(20), 7, 5)])
def test_an_item_that_is_passed_over_counts_and_is_kept_unless_it_is_streamed(data, following, reachable):
    items = Items(data, Place(1, 3, seed=0), 0)
    items.take(0)
    items.pass_over(1)
    assert items.last_reachable == reachable
    assert items.take(2) == following


@pytest.mark.parametrize("data", [range(2), Stream(2)])
def test_a_pass_ends_at_the_length_of_the_data(data):
    items = Items(data, Place(0, 1, seed=0), 0)
    assert [items.take(0), items.take(1)] == [0, 1]
    with pytest.raises(StopIteration):
        items.take(2)
    assert items.length == 2


def test_empty_data_have_no_items():
    for place in (Place(0, 2, seed=0), place_in_federation(Cursor(0))):
        with pytest.raises(StopIteration):
            Items([], place, 0).take(-1)


def test_the_length_of_a_stream_is_known_in_advance_only_if_it_has_one():
    assert Items(SizedStream(5), Place(0, 2, seed=0), 0).length == 5
    assert Items(Stream(5), Place(0, 2, seed=0), 0).length is None


def test_each_lap_of_a_stream_gives_the_neighbours_of_the_last():
    items = Items(Stream(10), Place(0, 3, seed=0), 0)
    assert take(items, 10) == [0, 3, 6, 9, 4, 7, 0, 2, 5, 8]  # a turn that spans two laps belongs to the first
    assert items.length == 10


@pytest.mark.parametrize(
    ("place", "expected"),
    [
        (Place(3, 2, 0, is_fixed=False), [3, 11]),
        (Place(13, 10, 0, is_fixed=False), [3, 13]),
        (place_in_federation(Cursor(3)), [7, 15]),
    ],
)
def test_an_unexpected_worker_of_a_stream_assumes_at_least_eight(place, expected):
    assert take(Items(Stream(40), place, 0), 2) == expected


def test_the_first_worker_of_an_open_federation_expects_others():
    assert take(Items(Stream(40), place_in_federation(Cursor(0), workers=1), 0), 2) == [0, 8]
    order = take(Items(range(10), place_in_federation(Cursor(0), workers=1), 0), 10)
    assert order != sorted(order) == list(range(10))


@pytest.mark.parametrize("data", [range(20), Stream(20)])
def test_a_replacement_continues_the_share_of_a_lost_worker(data):
    place = place_in_federation(Cursor(share=2, passes=5, taken=2))
    assert take(Items(data, place, 5), 2) == [7, 10]  # turn (2 + 5) % 3 has 1, 4, 7, 10, ...
    assert place.share.cursor == Cursor(2, 5, 4)


def test_a_share_is_done_with_its_last_item_and_later_laps_follow():
    place = place_in_federation(Cursor(1), number=1)
    items = Items(range(12), place, 0)
    assert take(items, 3) == [1, 4, 7]
    assert place.share.cursor == Cursor(1, 0, 3)
    assert take(items, 1) == [10]
    assert place.share.cursor == Cursor(1, 0, 4, is_done=True)
    assert take(items, 4) == take(Items(range(12), Place(1, 3, seed=0), 0), 8)[4:]
    assert place.share.cursor == Cursor(1, 0, 4, is_done=True)


def test_the_end_of_a_pass_takes_no_item_from_the_share():
    place = place_in_federation(Cursor(1))
    with pytest.raises(StopIteration):
        Items(range(12), place, 0).take(12)
    assert place.share.cursor == Cursor(1)


@pytest.mark.parametrize(("data", "taken", "expected"), [(range(30), 0, [5, 8]), (Stream(30), 1, [11, 14])])
def test_a_spare_worker_takes_a_share_within_a_pass(data, taken, expected):
    place = place_in_federation(Cursor(3))
    items = Items(data, place, 0)
    items.take(0)  # of a stream, this reads 8 items, and it can't go back
    assert place.share.cursor.taken == taken
    place.share.cursor = Cursor(2, 0, 1)
    assert take(items, 2) == expected


def test_shares_cover_the_data_although_the_loaders_have_different_generators():
    def take_share(share, number):
        loader = DataLoader(range(12), shuffle=True, generator=torch.Generator().manual_seed(share))
        return take(Items(loader, place_in_federation(Cursor(share), number=share), number), 4)

    assert sorted(item for share in range(3) for item in take_share(share, 0)) == list(range(12))
    assert take_share(0, 0) != take_share(0, 3)


def test_processes_agree_on_the_order_although_one_has_drawn_from_the_loaders_generator():
    def take_share(rank):
        loader = DataLoader(range(12), shuffle=True, generator=torch.Generator().manual_seed(5))
        for _ in loader if rank == 0 else ():  # as a validation with the same generator does
            pass
        return take(Items(loader, Place(rank, 3, seed=0), 0), 4)

    assert sorted(item for rank in range(3) for item in take_share(rank)) == list(range(12))


def test_the_processes_of_loaders_with_equal_generators_get_different_seeds():
    loader = DataLoader(range(12), generator=torch.Generator().manual_seed(5))
    passes = [Items(loader, Place(rank, 2, 0), number) for rank in (0, 1) for number in (0, 1)]
    seeds = {each._begin_dealing()._base_seed for each in passes}
    assert len(seeds) == 4


def test_offsets_into_data_are_consecutive_on_each_process():
    found = [take(Items(range(0, 90, 10), Place(rank, 3, seed=0), 0), 4) for rank in range(3)]
    assert found == [[0, 10, 20, 30], [30, 40, 50, 60], [60, 70, 80, 0]]


class Shuffled(Stream):
    def __init__(self, count, draws):
        self.count = count
        self.draws = draws

    def __iter__(self):
        return iter(self.draws.sample(range(self.count), self.count))


@pytest.mark.parametrize("make_draws", [lambda rank: random, random.Random])
def test_a_stream_that_shuffles_itself_is_divided_exactly_and_takes_no_random_numbers(make_draws):
    columns = []
    for rank in range(3):
        random.seed(rank)
        before = random.getstate()
        columns.append(take(Items(Shuffled(12, make_draws(rank)), Place(rank, 3, seed=0), 0), 8))
        assert random.getstate() == before
    laps = [[item for each in columns for item in each[first : first + 4]] for first in (0, 4)]
    assert sorted(laps[0]) == sorted(laps[1]) == list(range(12))
    assert laps[0] != laps[1]


def test_a_generator_goes_on_only_after_its_first_item_has_trained():
    def log_each(trained):
        for number in range(9):
            yield number
            assert trained

    for rank in range(2):
        trained = []
        items = Items(log_each(trained), Place(rank, 2, seed=0), 0)
        for _ in range(3):
            trained += take(items, 1)
        assert trained == [0, 1 + rank, 3 + rank]


class Repeating:
    def __init__(self, sampler):
        self.sampler = sampler

    def __iter__(self):
        while True:
            yield from self.sampler


class WithOwnIterator(DataLoader):
    """Keeps one iterator for all passes, which saves the start of its processes."""

    def __init__(self, data):
        super().__init__(data)
        vars(self)["batch_sampler"] = Repeating(self.batch_sampler)
        self.iterator = super().__iter__()

    def __len__(self):
        return len(self.batch_sampler.sampler)

    def __iter__(self):
        return islice(self.iterator, len(self))


class Counting(DataLoader):
    given = 0

    def __iter__(self):
        for batch in super().__iter__():
            self.given += 1
            yield batch


class Doubling(DataLoader):
    def __iter__(self):
        return (2 * each for each in super().__iter__())


def test_a_subclass_loads_only_the_own_batches_unless_it_has_a_state():
    assert take(Items(WithOwnIterator(range(9)), Place(1, 3, seed=0), 0), 3) == [1, 4, 7]
    counting = Counting(range(9))
    assert take(Items(counting, Place(1, 3, seed=0), 0), 3) == [1, 4, 7]
    assert counting.given == 9
    loaded = []
    doubling = Doubling(range(9), collate_fn=lambda batch: loaded.extend(batch) or batch[0])
    assert take(Items(doubling, Place(1, 3, seed=0), 0), 3) == [2, 8, 14]
    assert loaded == [0, 1, 4, 7]  # the first one is a trial


@pytest.mark.parametrize(("is_behind", "count", "reachable"), [(True, 50, 16), (True, 10, 9), (False, 50, 2)])
def test_a_latecomer_reads_a_stream_up_to_the_place_of_the_run(is_behind, count, reachable):
    place = place_in_federation(Cursor(0))
    clock = place.share.clock
    clock.time = 100
    clock.due = 117
    clock.is_behind = is_behind
    items = Items(Stream(count), place, 0)
    items.take(0)
    assert items.last_reachable == reachable


def test_counts_begin_at_their_start_and_end_after_their_length():
    counts = Counts(start=5, length=3)
    assert counts.take(counts.last_reachable) == 7
    with pytest.raises(StopIteration):
        counts.take(3)
    assert Counts(5, None).last_reachable > 10**12


def test_a_loader_with_persistent_workers_has_one_copy_for_all_passes():
    started = []

    class Loader(DataLoader):
        def __iter__(self):  # without any process
            started.append(self)
            return iter(self.batch_sampler)

    loader = Loader(range(8), batch_size=2, num_workers=1, persistent_workers=True)
    assert [Items(loader, Place(0, 2, seed=0), number).take(0) for number in (0, 1)] == [[0, 1], [2, 3]]
    assert started[-2] is started[-1] is not loader
    assert len(started[-1]) == 4
