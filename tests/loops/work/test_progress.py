"""A script's iterators go on after a pass where one machine's would."""

from __future__ import annotations

import gc
import itertools
import warnings
import weakref

import pytest
from torch.utils.data import DataLoader

import quorate
from quorate.core.errors import QuorateError, QuorateWarning
from quorate.loops.script.clock import Place
from quorate.loops.work import streams
from tests.loops import habits
from tests.loops.transports import run_in_federation
from tests.loops.work.stand_ins import Worker, run_script

EPOCHS = """
for epoch in range(4):
    seen.append([])
    try:
        for index, item in split(enumerate(batches)):
            step()
            seen[-1].append((index, int(item)))
            if index == 9:
                {leave}
    except ZeroDivisionError:
        pass
"""


def forever(loader):
    while True:
        yield from loader


def once(loader):
    yield from loader


def read_ahead(loader):
    batches = iter(loader)
    last = next(batches)
    for batch in batches:
        yield last
        last = batch
    yield last


def load(length):
    return DataLoader(range(length), batch_size=None)


ENDLESS = {
    "a generator over a loader": lambda: forever(load(1000)),
    "a generator over a list": lambda: forever(list(range(1000))),
    "a generator that reads ahead": lambda: read_ahead(load(1000)),
    "a generator expression": lambda: (each for each in load(1000)),
    "a loader's iterator": lambda: iter(load(1000)),
    "a list's iterator": lambda: iter(list(range(1000))),
    "cycle": lambda: itertools.cycle(load(1000)),
    "islice": lambda: itertools.islice(forever(load(1000)), 900),
    "map": lambda: map(int, forever(load(1000))),
}
FINITE = {
    "a generator": lambda: once(load(45)),
    "a loader's iterator": lambda: iter(load(45)),
    "a list's iterator": lambda: iter(list(range(45))),
    "a range's iterator": lambda: iter(range(45)),
}


def run(text, batches, rank=0, gain=2):
    worker = Worker(gain)
    worker.link.place = Place(rank, 3, seed=0)
    names = {"batches": batches, "seen": [], "split": quorate.split_work, "step": worker.step}
    with worker.open():
        run_script(text, names)
    return names["seen"], worker


@pytest.mark.parametrize("leave", ["break", "1 / 0"])
@pytest.mark.parametrize("name", ENDLESS)
def test_each_epoch_goes_on_with_new_items_and_the_script_keeps_its_iterator(name, leave):
    items = []
    for rank in range(3):
        batches = ENDLESS[name]()
        seen, worker = run(EPOCHS.format(leave=leave), batches, rank)
        assert [each[-1][0] for each in seen] == [9] * 4
        assert worker.clock.made < 0.7 * worker.clock.time
        assert worker.clock.time == pytest.approx(40, abs=2 if "ahead" in name else 0)
        assert worker.ends == ["left"] * 4
        assert worker.link.warnings == []
        own = list(dict.fromkeys(item for each in seen for _, item in each))  # without the repeats
        # A list's iterator stands at one machine's place, and a generator may have read a repeat ahead.
        assert int(next(batches)) not in own or name in ("a list's iterator", "a generator that reads ahead")
        items += own
    is_first_shared = name == "a generator over a list"  # a new generator may need a step before it goes on
    assert sorted(items) == [0, 0] * is_first_shared + list(range(len(set(items))))


@pytest.mark.parametrize("name", FINITE)
def test_an_iterator_has_as_many_items_left_as_on_one_machine(name):
    batches = FINITE[name]()
    _, worker = run(EPOCHS.format(leave="break"), batches)
    assert worker.clock.time == 40
    assert len(list(batches)) == 5


@pytest.mark.parametrize("name", FINITE)
def test_a_second_loop_takes_the_rest_and_a_third_one_nothing(name):
    seen, worker = run(EPOCHS.format(leave="if not epoch: break"), FINITE[name]())
    assert [each[-1][0] if each else None for each in seen] == [9, 34, None, None]
    assert worker.clock.time == 45


@pytest.mark.parametrize("make", [lambda: enumerate(load(99)), lambda: enumerate(forever(load(7)))])
def test_the_counts_of_a_kept_enumerate_go_on(make):
    text = """
        for epoch in range(3):
            for index, *_ in split(batches):
                step()
                if index % 12 == 9:
                    break
            seen.append(index)
    """
    assert run(text, make())[0] == [9, 21, 33]


def test_a_kept_count_goes_on():
    text = """
        for epoch in range(3):
            for index in split(batches):
                step()
                if index % 10 == 9:
                    break
            seen.append(index)
    """
    steps = itertools.count()
    assert run(text, steps)[0] == [9, 19, 29]
    assert next(steps) == 30


def test_a_pass_that_finds_its_iterator_used_up_is_named():
    with pytest.raises(QuorateError, match="may have used it up"):
        run(EPOCHS.format(leave="break"), map(int, range(30)), gain=1)


class Resetting:
    def __init__(self):
        self.index = 0

    def __iter__(self):
        return self

    def __next__(self):
        self.index = (self.index + 1) % 22
        if not self.index:
            raise StopIteration
        return self.index


class SizedResetting(Resetting):
    def __len__(self):
        return 21


@pytest.mark.parametrize("kind", [Resetting, SizedResetting])
def test_an_iterator_that_resets_itself_has_whole_epochs(kind):
    seen, _ = run(EPOCHS.format(leave="pass"), kind(), gain=2)
    assert list(map(len, seen)) == [21] * 4


def test_a_worker_goes_through_its_own_items_of_an_iterator_again_if_they_fit_in_memory(monkeypatch):
    text = "for index, (item, _) in split(enumerate(batches)):\n    step()\n    seen.append((index, item))"
    seen, _ = run(text, zip(range(24), range(24), strict=True), gain=1)
    indices, items = zip(*seen, strict=True)
    assert indices == tuple(range(24))
    own = len(set(items))
    assert own < 24
    assert items[own:] == items[:-own]
    monkeypatch.setattr(streams, "_MOST_KEPT", 200)
    with pytest.raises(QuorateError, match="too large to be kept"):
        run(text, zip(range(24), range(24), strict=True), gain=1)


def test_a_break_outside_the_context_leaves_a_generator_open(monkeypatch):
    monkeypatch.setattr("quorate.loops.work.split_work.under_torchrun", lambda: True)
    batches = forever(range(5))
    for _ in quorate.split_work(batches):
        break
    assert next(batches) == 1


def test_the_data_of_a_dropped_iterator_are_released():
    class Rows(list):
        pass

    rows = Rows(range(30))
    reference = weakref.ref(rows)
    run(EPOCHS.format(leave="break").replace("enumerate(batches)", "enumerate(iter(batches))"), rows)
    del rows
    gc.collect()
    assert reference() is None


def test_the_workers_of_a_federation_train_in_each_epoch_of_an_endless_generator():
    def script(rank, distribute, pause):
        model, optimizer = habits.create()

        def step():
            habits.Host().train(model, habits.TRAIN[0], optimizer)
            pause()

        names = {"batches": forever(load(1000)), "seen": [], "split": quorate.split_work, "step": step}
        with distribute(model, optimizer, "auto", steps=40):
            run_script(EPOCHS.format(leave="break"), names)
        return names["seen"]

    with warnings.catch_warnings(action="ignore", category=QuorateWarning):  # of the equal batches
        results = run_in_federation(script)
    assert all(epoch[-1][0] == 9 for seen in results for epoch in seen)
    items = [item for seen in results for item in {item for epoch in seen for _, item in epoch}]
    assert len(items) == len(set(items))
