"""The epochs of a minimal framework, on the first of four workers."""

from __future__ import annotations

from contextlib import ExitStack, nullcontext
from itertools import islice, product

import pytest
from torch.utils.data import DataLoader, DistributedSampler

from quorate.core.errors import QuorateError
from quorate.integrations.epochs import Epochs, limit_batches, must_stop
from quorate.loops.step.hooks import StepHooks
from quorate.programs.rounds.messages import Cursor
from tests.loops.work.stand_ins import Worker, place_in_federation, run_together

HOOKS = ExitStack()


@pytest.fixture(autouse=True)
def remove_hooks():
    """Remove what the passes have installed. The garbage collector might do so within `ContextVar.set`, and crash."""
    with HOOKS:
        yield


class Stream:
    def __iter__(self):
        return iter(range(18))


class Framework(Worker):
    """Its global step rises by `optimizers` after every `accumulation` batches."""

    counts_micro_batches = True

    def __init__(self, last_step=0, accumulation=1, optimizers=1, checkpoint=None):
        super().__init__()
        self.last_step = last_step
        self.accumulation = accumulation
        self.optimizers = optimizers
        self.batches = 0
        self.global_step = 0
        if checkpoint:
            self.optimizer.load_state_dict(checkpoint)
        self.stack = ExitStack()
        with self.open() as work:
            self.epochs = Epochs(self, self.stack)
        HOOKS.push(work._stack)
        StepHooks(self.optimizer, self._run_step, HOOKS)

    def get_step(self):
        return self.global_step

    def get_last_step(self):
        return self.last_step

    def get_accumulation(self):
        return self.accumulation

    def skip(self, batches, steps):
        self.batches += batches
        self.global_step += steps

    def train(self, loader, first=0, most=None):
        """Return the batches that this worker computes in an epoch, by the number of batches before them."""
        assert self.epochs.can_split(loader)
        self.batches = first
        seen = {}
        for batch in islice(self.epochs.begin(loader, first), most):
            if not self.is_repeating:
                seen[self.batches] = batch
            self.batches += 1
            if self.batches % self.accumulation == 0:
                self.step()
                self.global_step += self.optimizers
        return seen


@pytest.mark.parametrize("loader", [range(18), Stream()])
def test_an_epoch_ends_with_the_counters_of_one_machine(loader):
    framework = Framework(optimizers=3)
    assert list(framework.train(loader).values())[:4] == [0, 4, 8, 12]
    assert (framework.batches, framework.global_step, framework.clock.made) == (18, 54, 6)
    assert framework.link.warnings == []


def test_the_last_batch_of_a_stream_is_known_to_be_the_last():
    framework = Framework()
    framework.link.place = framework.link.place._replace(size=1)
    framework.epochs.can_split(Stream())
    epoch = framework.epochs.begin(Stream(), 0)
    assert epoch.length is None
    assert [(batch, epoch.is_done) for batch in epoch] == [(batch, batch == 17) for batch in range(18)]


def test_a_latecomer_skips_events_but_not_the_end():
    framework = Framework(last_step=7)
    framework.clock.is_behind = True
    assert list(framework.train(range(20), most=3)) == [0, 1, 6]


def test_a_resumed_epoch_continues_with_the_next_batch_of_this_worker():
    interrupted = Framework()
    interrupted.clock.passes = 1
    assert interrupted.train(range(30), most=2) == {0: 1, 1: 5}
    resumed = Framework(checkpoint=interrupted.optimizer.state_dict())
    resumed.clock.passes = interrupted.clock.passes
    assert "quorate_batches" not in resumed.optimizer.param_groups[0]
    assert resumed.train(range(16), first=2, most=2) == {2: 9, 3: 13}
    assert resumed.optimizer.state_dict()["param_groups"][0]["quorate_batches"] == 4
    resumed.epochs.end()
    assert resumed.train(range(30), most=1) == {0: 2}


def test_an_epoch_resumes_from_the_checkpoint_of_a_single_machine():
    framework = Framework()
    framework.global_step = 9
    framework.epochs.set_clock()
    assert list(framework.train(range(26), first=9).items())[:4] == [(9, 12), (10, 16), (17, 20), (21, 24)]
    assert framework.clock.time == 26
    assert framework.epochs.current.length == 26 - 9
    assert framework.link.warnings == []


@pytest.mark.parametrize(("taken", "batch"), [(0, 10), (2, 7)])
def test_a_federations_cursor_decides_where_to_resume_if_it_has_moved(taken, batch):
    framework = Framework()
    framework.link.place = place_in_federation(Cursor(1, 0, taken))
    assert framework.train(range(30), first=8, most=1) == {8: batch}  # of 1, 4, 7, 10, ...


def test_the_end_of_training_ends_the_epoch():
    framework = Framework()
    framework.train(range(30), most=2)
    framework.stack.close()
    assert framework.epochs.current is None
    assert not framework.clock.is_running


def test_a_split_loader_is_left_to_the_framework():
    framework = Framework()
    assert not framework.epochs.can_split(DistributedSampler(range(8), 2, 0))
    assert framework.link.warnings == []


def test_workers_with_epochs_of_different_lengths_are_refused():
    def begin(rank, gather):
        framework = Framework()
        framework.link.gather = gather
        framework.epochs.can_split(range(8 + rank))

    assert all("differ in their length" in str(each) for each in run_together(begin))


def test_a_loader_that_repeats_each_batch_is_refused():
    batches = [[number, number + 1] for number in range(0, 200, 2)]
    with pytest.raises(QuorateError, match="repeats each batch"):
        Framework().epochs.can_split(DataLoader(range(200), batch_sampler=[x for x in batches for _ in range(3)]))
    assert Framework().epochs.can_split(DataLoader(range(200), batch_sampler=batches + batches[:20]))


@pytest.mark.parametrize(
    ("repeats", "is_refused"), [((3, 3, 3), True), ((1, 1, 1), False), ((2, 1, 1), False), ((9,), False)]
)
def test_a_stream_that_repeats_each_batch_is_refused(repeats, is_refused):
    class Repeating:
        def __iter__(self):
            return ([{"prompt": str(number)}] for number, count in enumerate(repeats) for _ in range(count))

    with pytest.raises(QuorateError, match="repeats each batch") if is_refused else nullcontext():
        assert Framework().epochs.can_split(Repeating())


def test_a_loader_that_keeps_its_position_is_refused():
    stateful = Stream()
    stateful.load_state_dict = print
    for loader in (stateful, iter(range(8))):
        with pytest.raises(QuorateError, match="keeps its own position"):
            Framework().epochs.can_split(loader)


@pytest.mark.parametrize("loader", [range(5), DataLoader(range(5)), DataLoader(range(5), batch_size=None)])
def test_a_limited_loader_has_the_first_batches_in_each_pass(loader):
    limited = limit_batches(loader, 3)
    assert [*limited, *limited] == [0, 1, 2] * 2
    assert [len(limited), len(limit_batches(loader, 9)), len(loader)] == [3, 5, 5]


def test_a_loader_of_the_right_length_is_kept_with_its_processes():
    loader = DataLoader(range(5))
    assert limit_batches(loader, 5) is loader


def test_with_a_clock_a_trainer_is_stopped_only_at_the_given_steps():
    loop = Worker()
    loop.clock.time = 10
    stopped = []
    for case in product((False, True), (False, True), (None, 10, 11)):
        loop.is_over, loop.clock.is_used, steps = case
        if must_stop(loop, steps):
            stopped.append(case)
    assert stopped == [(True, False, None), (True, False, 10), (True, False, 11), (True, True, 10)]
