from __future__ import annotations

import copy
import itertools
import weakref
from contextlib import ExitStack, nullcontext

import pytest
import torch
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR
from torch.utils.data import DataLoader, DistributedSampler

import quorate
from quorate.core.errors import QuorateError
from quorate.loops.findings import Findings
from quorate.loops.script.clock import Place
from quorate.loops.script.facts import ScriptFacts
from quorate.loops.work.items import Items
from quorate.loops.work.streams import Begun
from quorate.loops.work.work import UNSPLIT
from tests.integrations.launch import in_tiers, require_cases_pass
from tests.loops import habits
from tests.loops.transports import run_in_federation
from tests.loops.work.drawn_scripts import Resumable
from tests.loops.work.stand_ins import Worker, run_script, run_together


@pytest.mark.processes
@pytest.mark.engine_run
@pytest.mark.usefixtures("forked_workers")
def test_scripts_do_the_work_of_one_machine(tmp_path):
    require_cases_pass("work_cases", tmp_path, package="loops.work")


@pytest.mark.processes
@in_tiers("ci", "release")
def test_fast_workers_do_not_wait_for_slow_ones(tmp_path, tiers):
    require_cases_pass("unequal_cases", tmp_path, package="loops.work", ranks=3, tiers=tiers)


def test_fast_workers_take_over_the_items_that_slow_ones_do_not_reach():
    speeds = {2: 0.25, 3: 0.25}
    seen = []
    for rank in range(4):
        items = Items(list(range(100)), Place(rank, 4, seed=0, get_speeds=lambda: speeds), number=1)
        seen += [items.take(position) for position in range(10 if rank in speeds else 40)]
    assert sorted(seen) == list(range(100))


@pytest.mark.integration
def test_a_single_process_gets_its_iterable_and_a_later_federation_says_so():
    def script(rank, distribute, pause):
        model, optimizer = habits.create()
        with distribute(model, optimizer, "auto"):
            habits.Host().train(model, habits.TRAIN[0], optimizer)

    UNSPLIT.clear()
    steps = range(3)
    assert quorate.split_work(steps) is steps
    with pytest.raises(QuorateError, match=r"test_split_work\.py:.* came before the federation"):
        run_in_federation(script, workers=1)
    run_in_federation(script, workers=1)


@pytest.mark.integration
@pytest.mark.parametrize("size", [2, 3, 8])
@pytest.mark.parametrize("make", [list, frozenset, DataLoader, lambda rows: DataLoader(rows, shuffle=True)])
def test_the_shortest_pass_has_every_item(make, size):
    for length in (1, 7, 24, 25):
        seen = set()
        for rank in range(size):
            torch.manual_seed(rank)
            items = Items(make(range(length)), Place(rank, size, seed=0), number=1)
            position = 0
            while position < length:
                seen.add(int(items.take(position)))
                position = max(position + 1, items.last_reachable)
        assert seen == set(range(length))


@pytest.mark.integration
@pytest.mark.parametrize("make", [list, frozenset])
def test_a_worker_of_an_unknown_number_leaves_out_nothing_for_good(make):
    seen = set()
    for number in range(24):
        items = Items(make(range(16)), Place(0, 1, seed=0, is_fixed=False), number)
        seen.update(items.take(position) for position in range(5))
    assert seen == set(range(16))


class tqdm:
    """Stands for the progress bar, without its thread and its output."""

    def __init__(self, iterable, total=None):
        self.iterable = iterable
        self.total = total
        self.totals = []
        self.updates = []
        self.is_closed = False

    def __iter__(self):
        for item in self.iterable:
            self.totals.append(self.total)
            yield item

    def update(self, count):
        self.updates.append(count)

    def close(self):
        self.is_closed = True


def train(worker, items, is_last=lambda item: False):
    """Return the items that a loop computes, which makes a step for each, and may end early."""
    seen = []
    for item in items:
        if not worker.is_repeating:
            seen.append(item)
        worker.step()
        if is_last(item):
            break
    return seen


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (lambda: range(3, 17), [3, 4, 11, 15, 16]),
        (lambda: itertools.count(3), [3, 4, 11, 15]),
        (lambda: itertools.count(0, 2), [0, 8, 16]),
    ],
)
def test_consecutive_numbers_are_steps_and_others_are_dealt_out(make, expected):
    worker = Worker()
    with worker.open():
        assert train(worker, quorate.split_work(make()), lambda item: item >= 16) == expected


def test_offsets_need_an_index_for_the_scripts_conditions():
    worker = Worker()
    with worker.open():
        seen = train(worker, quorate.split_work(enumerate(range(8, 80, 2))), lambda item: item[1] >= 16)
        assert [offset for _, offset in seen] == [8, 10, 12, 14, 16]
        with pytest.raises(QuorateError, match="use `index` in conditions"):
            train(worker, quorate.split_work(range(8, 80, 2)))


@pytest.mark.integration
@pytest.mark.parametrize("make", [list, tuple, lambda rows: tqdm(list(rows)), lambda rows: DataLoader(rows, None)])
def test_enumerate_gives_the_counts_of_one_machine_with_the_items_of_this_worker(make):
    worker = Worker()
    data = make(range(100, 114))
    with worker.open():
        counts, items = zip(*train(worker, quorate.split_work(enumerate(data, 3))), strict=True)
    assert counts == (3, 4, 11, 15, 16)
    assert items[:4] == (100, 104, 108, 112)  # the last one is of a second lap


@pytest.mark.integration
@pytest.mark.parametrize("make", [tqdm, lambda rows: DataLoader(rows, None)])
def test_an_iterator_that_has_begun_does_not_begin_again(make):
    worker = Worker(gain=1)
    iterator = iter(make(range(10)))
    next(iterator)
    with worker.open():
        assert train(worker, quorate.split_work(enumerate(iterator))) == list(enumerate([1, 5, 9] * 3))


def test_each_pass_has_another_turn_and_only_the_first_compares_the_workers():
    worker = Worker()
    with worker.open():
        items = quorate.split_work(list("abcdefgh"))
        assert [train(worker, items)[:2] for _ in range(2)] == [["a", "e"], ["b", "f"]]
    assert len(worker.link.sent) == 1
    worker.on_finish(worker.link.own_seconds)
    assert "did the work of 16" in worker.link.lines[0]


def test_a_worker_that_joins_a_finished_run_claims_no_time_and_no_speed_up():
    worker = Worker()
    worker.link.is_over = True
    with worker.open():
        assert len(train(worker, quorate.split_work(list(range(200))))) > 32
    worker.on_finish(worker.link.own_seconds)
    assert worker.link.lines == []


def test_a_loop_that_calls_next_gets_every_count():
    worker = Worker()
    counts = []
    with worker.open():
        items = iter(quorate.split_work(range(1, 30)))
        while count := next(items, None):
            worker.step()
            counts.append(count)
    assert counts == list(range(1, 30))
    assert worker.clock.made < 10
    assert worker.link.warnings == []


def test_bars_within_and_around_a_pass_count_all_items():
    class NotebookBar(tqdm):
        pass

    worker = Worker()
    inner = NotebookBar(range(17))
    with worker.open():
        outer = tqdm(quorate.split_work(inner), total=17)
        assert train(worker, outer) == [0, 1, 8, 12, 16]
    assert sum(inner.updates) == 17
    assert inner.is_closed
    assert outer.totals == [17] * 17


@pytest.mark.parametrize("sign", ["under_torchrun", "dist.is_initialized"])
def test_a_loader_may_be_wrapped_before_the_loop_is_open(monkeypatch, sign):
    with monkeypatch.context() as patch:
        patch.setattr(f"quorate.loops.work.split_work.{sign}", lambda: True)
        loader = quorate.split_work(DataLoader(range(12), batch_size=2, collate_fn=min))
    assert (len(loader), copy.copy(loader).batch_size) == (6, 2)
    assert list(loader) == [0, 2, 4, 6, 8, 10]
    worker = Worker()
    with worker.open():
        assert train(worker, loader)[:2] == [0, 8]


def test_two_open_loops_are_refused():
    with Worker().open(), Worker().open(), pytest.raises(QuorateError, match="within several"):
        list(quorate.split_work(range(3)))


def meet(own, other, knows_torchrun=False):
    """Return a worker that has compared its loop with that of another one."""

    def compare(rank, gather):
        worker = Worker()
        worker.link.gather = gather
        with worker.open(knows_torchrun=knows_torchrun) as work:
            work.open_passes([own, other][rank])
            worker.are_alike = work.are_alike
        return worker

    return run_together(compare)[0]


def test_iterators_that_begin_differently_are_taken_for_split_only_in_a_script_with_its_own_group():
    def begin(knows_torchrun):
        return meet(Begun(iter(["a", "b"])), Begun(iter(["b", "a"])), knows_torchrun)

    assert "its own part of the data" in begin(True).link.lines[0]
    assert 'pass `data="same"` or `data="split"`' in str(begin(False))


SHARD = DataLoader(range(8), None, sampler=DistributedSampler(range(8), 2, 1, shuffle=False))


@pytest.mark.parametrize("other", [SHARD, range(1, 4)])
def test_the_clock_is_not_used_if_any_worker_has_data_of_its_own(other):
    worker = meet(range(8), other)
    assert not worker.clock.is_used
    assert "its own part of the data" in worker.link.lines[0]


@pytest.mark.parametrize(
    ("calls", "steps", "data", "is_refused"),
    [(2, 1, None, True), (2, 1, "split", False), (1, 1, None, False), (0, 1, None, False), (1, 2, None, False)],
)
def test_split_data_are_refused_if_each_step_takes_the_schedule_of_all_processes(calls, steps, data, is_refused):
    worker = Worker()
    worker._script.given = ScriptFacts(data=data)
    worker.link.gather = lambda value: [value, value]
    scheduler = LambdaLR(worker.optimizer, lambda _: 1)
    with pytest.raises(QuorateError, match="replace 2") if is_refused else nullcontext(), worker.open([scheduler]):
        for _ in quorate.split_work(SHARD):
            for _ in range(steps):
                worker.optimizer.step()
                for _ in range(calls):
                    scheduler.step()
    assert not worker.link.warnings


def test_a_split_loader_is_used_as_it_is_before_or_after_a_whole_one():
    worker = Worker()
    with worker.open():
        assert train(worker, quorate.split_work(SHARD)) == [1, 3, 5, 7]
        assert train(worker, quorate.split_work(range(5))) == [0, 1, 2, 3, 4]
    with worker.open():
        assert train(worker, quorate.split_work(range(5))) == [0, 1, 4]
        assert train(worker, quorate.split_work(SHARD)) == [1, 3, 5, 7]


def test_loops_that_differ_in_length_may_make_different_steps():
    assert meet(range(8), range(8)).are_alike
    worker = meet(range(8), range(9))
    assert worker.clock.is_used
    assert not worker.are_alike


@pytest.mark.parametrize(
    ("own", "other", "is_same"),
    [
        ([4, 5], [4, 5], True),
        ([4, 5], [6, 7], False),
        ({4, 5}, {4, 5}, True),
        (range(2), range(2), False),
    ],
)
def test_data_are_known_to_be_the_same_only_if_their_contents_are(own, other, is_same):
    script = meet(own, other)._script
    assert script.has_same_data == is_same
    assert not script.may_repeat_data


def test_the_generator_of_another_method_and_a_second_enumerate_keep_their_items():
    class Data:
        def read(self):
            yield from "abcdefgh"

    worker = Worker(gain=1)
    with worker.open():
        assert train(worker, quorate.split_work(enumerate(Data().read()))) == list(enumerate("abfabfab"))
        assert train(worker, quorate.split_work(enumerate(enumerate("abcd", 7)))) == list(enumerate([(8, "b")] * 4))


@pytest.mark.integration
def test_a_loader_that_only_its_iterator_knows_begins_again():
    worker = Worker(gain=1)
    with worker.open():
        assert len(train(worker, quorate.split_work(enumerate(DataLoader(range(20), batch_size=2))))) == 10
    assert worker.link.warnings == []


@pytest.mark.processes
def test_the_processes_that_enumerate_has_started_are_ended():
    loader = DataLoader(range(8), num_workers=1)
    iterator = iter(loader)
    worker = Worker()
    with worker.open():
        assert train(worker, quorate.split_work(enumerate(iterator)))[-1][0] == 7
    assert not iterator._workers[0].is_alive()


def test_the_conditions_of_a_loop_within_a_generator_are_met():
    worker = Worker(gain=8)
    script = """
        def train():
            for step in quorate.split_work(range(40)):
                worker.step()
                if step % 7 == 0:
                    yield step
        def log(items):
            for item in items:
                yield item
        saved = list(train())
        for step in log(quorate.split_work(range(40))):
            worker.step()
            if step % 9 == 0:
                saved.append(step)
    """
    with worker.open():
        saved = run_script(script, {"worker": worker, "quorate": quorate})["saved"]
    assert saved == [*range(0, 40, 7), *range(0, 40, 9)]
    assert worker.link.warnings == []


def log_every(loader, trained):
    for batch in loader:
        yield batch
        assert trained[-1][1] == batch


def test_a_generator_over_a_loader_runs_once_for_each_own_batch():
    worker = Worker()
    loader = DataLoader(range(100, 130), batch_size=None)
    script = """
        for count, batch in quorate.split_work(enumerate(log_every(loader, trained), 5)):
            worker.step()
            trained.append((count, batch))
    """
    with worker.open():
        trained = run_script(script, globals() | {"worker": worker, "loader": loader, "trained": []})["trained"]
    counts, batches = zip(*trained, strict=True)
    assert counts == tuple(range(5, 35))
    assert list(dict.fromkeys(batches))[:3] == [100, 104, 108]
    assert worker.clock.time == 30 > 2 * worker.clock.made
    assert worker.link.warnings == []


def test_counts_of_a_generator_that_joins_the_batches_of_its_loader_are_refused():
    def join(loader):
        yield from zip(*[iter(loader)] * 2, strict=False)

    worker = Worker()
    with worker.open(), pytest.raises(QuorateError, match=r"as in `join\(quorate.split_work\(loader\)\)`"):
        train(worker, quorate.split_work(enumerate(join(DataLoader(range(40))))))


def test_a_pass_in_evaluation_mode_has_all_items_unless_the_script_trains_in_that_mode():
    worker = Worker()
    rows = list(range(20))
    with worker.open():
        assert len(train(worker, quorate.split_work(rows))) < 10
        worker.model.eval()
        assert list(quorate.split_work(rows)) == rows
        assert worker.ends == [False]
        worker._script.has_own_model = lambda: True
        assert train(worker, quorate.split_work(rows)) == rows
        assert worker.ends == [False, "left"]  # so that the next validation sees the common model
        assert "call `model.train()` before each epoch" in worker.link.lines[-1]
        assert len(train(worker, quorate.split_work(rows))) < 10
    assert worker.link.warnings == []


def test_a_body_that_sets_the_training_mode_itself_may_begin_a_pass_in_evaluation_mode():
    worker = Worker()
    with worker.open(), ExitStack() as stack:
        worker._script.uses.watch(worker.model, [], stack)
        for _ in range(2):
            for _ in quorate.split_work(range(20)):
                worker.model.train()
                worker.step()
            worker.model.eval()
    assert worker.clock.time == 40 > 2 * worker.clock.made


def test_a_pass_tells_the_loop_how_it_has_ended():
    worker = Worker()
    with worker.open():
        for condition in ("False", "False", "item > 9"):
            run_script(
                f"for item in quorate.split_work(range(20)):\n    worker.step()\n    if {condition}: break",
                {"worker": worker, "quorate": quorate},
            )
    assert worker.ends == [False, True, "left"]


SCHEDULED_LOOPS = {
    "counts": "for _ in split_work(range(200)):\n    step()",
    "epochs": "for _ in range(4):\n    for _ in split_work([0] * 50):\n        step()",
    "unknown": "for _ in 'four':\n    for _ in split_work([0] * 50):\n        step()",
}


@pytest.mark.integration
@pytest.mark.parametrize(("loop", "steps"), [("counts", None), ("epochs", None), ("unknown", 200), ("unknown", None)])
@pytest.mark.parametrize(
    ("length", "knows_torchrun", "accept", "is_wrong"),
    [
        (800, True, (), True),
        (800, False, (), False),
        (800, True, ["schedule length"], False),
        (200, True, (), False),
        (50, True, (), True),
    ],
)
@pytest.mark.parametrize(
    "make", [CosineAnnealingLR, lambda each, length: LambdaLR(each, lambda n: max(0, 1 - n / length))]
)
def test_a_schedule_that_is_longer_or_shorter_by_the_number_of_processes_stops_the_first_steps(
    make, length, knows_torchrun, accept, is_wrong, loop, steps
):
    worker = Worker()
    worker.script.findings = Findings(accept)
    scheduler = make(worker.optimizer, length)
    names = {"split_work": quorate.split_work, "step": lambda: (worker.optimizer.step(), scheduler.step())}
    stops = is_wrong and (loop != "unknown" or steps is not None)
    refusal = pytest.raises(QuorateError, match=f" {min(200, length)} of ")
    with refusal if stops else nullcontext(), worker.open([scheduler], steps, knows_torchrun):
        run_script(SCHEDULED_LOOPS[loop], names)
    if stops:
        assert worker.clock.made <= 3
        return
    before = scheduler.state_dict()
    worker.on_finish(worker.link.own_seconds)
    with refusal if is_wrong else nullcontext():
        worker.script.findings.raise_deferred(has_ended=True)
    assert scheduler.state_dict() == before


@pytest.mark.integration
def test_a_run_that_stops_early_is_not_taken_for_one_with_a_wrong_schedule():
    worker = Worker()
    scheduler = CosineAnnealingLR(worker.optimizer, 200)
    with worker.open([scheduler], None, True):
        for _epoch in range(4):
            for _ in quorate.split_work([0] * 50):
                worker.optimizer.step()
                scheduler.step()
            break
    worker.on_finish(worker.link.own_seconds)
    worker.script.findings.raise_deferred(has_ended=True)
    assert scheduler.last_epoch == 50


@pytest.mark.integration
@pytest.mark.parametrize("saved_at", [3, 25, 39])
def test_a_loader_with_a_state_resumes_where_it_was(saved_at):
    def train_from(checkpoint):
        worker = Worker(gain=2.5)
        loader = Resumable(range(40), batch_size=None)
        if checkpoint:
            worker.optimizer.param_groups[0].update(checkpoint[0])
            worker.clock.load(worker.optimizer)
            loader.load_state_dict(checkpoint[1])
        seen = []
        with worker.open():
            for count, item in quorate.split_work(enumerate(loader, worker.clock.time)):
                worker.step()
                seen += [item] * (not worker.is_repeating)
                if count == saved_at - 1:
                    group = {}
                    worker.clock.save(group)
                    return seen, (group, loader.state_dict())
            assert (count, worker.clock.time) == (39, 40)
            assert len(train(worker, quorate.split_work(loader))) > 10
            assert worker.clock.time == 80
        return seen, None

    before, checkpoint = train_from(None)
    after, _ = train_from(checkpoint)
    assert (before + after)[:10] == list(range(0, 40, 4))


def test_a_pass_keeps_no_variable_of_the_script_alive():
    worker = Worker()
    with worker.open():
        held = torch.zeros(1)
        reference = weakref.ref(held)
        for _ in quorate.split_work(range(9)):
            worker.step()
            held = None
            assert reference() is None


@pytest.mark.processes
def test_an_iterator_that_has_shuffled_before_a_loop_over_steps_shuffles_again():
    def take_batches(rank):
        torch.manual_seed(0)
        batches = iter(DataLoader(range(50), batch_size=None, shuffle=True, num_workers=1))
        torch.manual_seed(rank)
        with Worker().open():
            for _ in quorate.split_work(range(1)):
                taken = list(batches)
        return taken

    first, second = map(take_batches, (1, 2))
    assert first != second
    assert sorted(first) == sorted(second) == list(range(50))
