from __future__ import annotations

from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from quorate.core.errors import QuorateError, QuorateWarning
from quorate.loops.group import training_loop, transport
from quorate.loops.group.meetings import Meetings
from quorate.loops.group.training_loop import DistributedLoop, Driven
from quorate.programs.synchronous_sgd import synchronous_sgd
from tests.forked import as_torchrun
from tests.loops.group.ranks import ROUNDED, Point, Worker, average_every, make_program, run_workers


def test_optimizers_that_can_not_train_the_model_are_refused():
    # The results of loops are tested on two processes, in overlap_program.py and guest_program.py.
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    first, whole, other = (torch.optim.SGD(each.parameters(), 0.1) for each in (model[0], model, nn.Linear(1, 1)))
    for optimizer, message in (
        ([first, whole], "several optimizers have the parameter `0.weight`"),
        (other, "no parameter of the model"),
        (object.__new__(type("DPOptimizer", (torch.optim.Optimizer,), {})), "unprotected gradients"),
        (object.__new__(torch.optim.SGD), "has no step hooks"),
        ([], "there is no optimizer"),
        (model, "`Sequential` is not a `torch.optim.Optimizer`"),
    ):
        with pytest.raises(QuorateError, match=message):
            DistributedLoop(model, optimizer, synchronous_sgd, node=None)


def test_the_old_name_of_the_class_is_valid_without_a_warning():
    assert Driven is DistributedLoop


@pytest.mark.promise
@pytest.mark.processes
def test_ordinary_loops_do_what_they_do_with_ddp(tmp_path):
    # The assertions are in loop_program.py: clipping, accumulation, closures, a GradScaler, layers that are unfrozen.
    assert as_torchrun("tests.engines.processes.loop_program", 2, tmp_path).count("passed") == 2


@pytest.mark.processes
def test_unequal_numbers_of_steps_end_with_one_model(tmp_path):
    assert "ended" in as_torchrun("tests.engines.processes.unequal_program", 2, tmp_path)


def test_gradients_are_weighted_by_batch_sizes():
    def script(worker):
        with worker.open(optimizers=worker.make_two_optimizers()) as loop:
            assert loop.shares == [1, 1]
            worker.training.divided_batch(worker.rank, 0, [6, 2], [])
            worker.script.may_repeat_data = True
            loop.set_batch_sizes(loop.shares)
            assert (worker.training.smallest_batch, worker.script.may_repeat_data) == (1, False)
            worker.backward()
            loop.exchange()
            assert loop.steps == 1
            return [each.grad.item() for each in worker.model.parameters()]

    assert run_workers(script) == [[-(6 * 1 + 2 * 3) / 8] * 2] * 2


def test_copies_of_each_kind_get_the_weighted_average():
    def script(worker):
        module = Point()
        module.x.data.fill_(4 + 8 * worker.rank)
        listed, shadow = module.x.detach().repeat(2)
        with worker.open(weights=(0.75, 0.25)) as loop:
            for copy in (module, [listed], SimpleNamespace(shadow_params=[shadow])):
                loop.average_copy(copy)
            for wrong in (iter([listed]), [listed, 1.0]):
                with pytest.raises(QuorateError, match="can't find the tensors"):
                    loop.average_copy(wrong)
        return module.x.item(), listed.item(), shadow.item()

    assert run_workers(script) == [(6, 6, 6)] * 2


def test_an_ended_loop_communicates_no_more():
    def script(worker):
        with worker.open(make_program()) as loop:
            assert not loop.is_over
        assert loop.is_over
        calls = worker.node.calls
        with loop.averaged(), loop.checkpoint(), loop._save_on_any():
            loop.synchronize()
        for method in (loop.average_copy, loop.load_state_dict):
            with pytest.raises(QuorateError, match="the loop has ended"):
                method([])
        assert worker.node.calls == calls

    run_workers(script, 1)


@pytest.mark.integration
@pytest.mark.parametrize("context", ["checkpoint", "_save_on_any"])
def test_a_checkpoint_has_the_average_and_the_loops_state_resumes_each_workers_own_model(context):
    def script(worker):
        with worker.open(average_every(3), weights=(0.75, 0.25)) as loop:
            worker.step()
            with getattr(loop, context)():
                saved[worker.rank] = (worker.x, loop.state_dict())
            assert worker.transport.common.has_shown_mean
        average, state = saved[worker.rank]
        resumed = Worker(worker.node)
        resumed.load(x=average, y=average)
        with resumed.open(average_every(3)) as loop:
            loop.load_state_dict(state)
            return average, resumed.x

    saved = {}
    assert run_workers(script) == [(1.5, 1), (1.5, 3)]


def test_a_last_validation_of_the_mean_is_reported_if_the_program_ends_with_another_model():
    async def average():
        pass

    def script(is_mean, worker):
        with worker.open(make_program()) as loop:
            worker.step()
            worker.training.offer_average(average, is_mean)
            with loop.averaged():
                worker.model.eval()

    run_workers(partial(script, True), 1)
    with pytest.warns(QuorateWarning, match="last validation came before the last average"):
        run_workers(partial(script, False), 1)


@pytest.fixture
def failed_meetings(monkeypatch):
    """No other process comes to a meeting; this lists the attempts."""
    attempts = []

    def meet(self, kind, step, seconds_apart):
        attempts.append((kind, step, seconds_apart))
        self.have_met[kind] = False
        return False

    monkeypatch.setattr(Meetings, "meet", meet)
    return attempts


def test_a_process_that_saves_an_average_alone_gets_no_warning(failed_meetings):
    def script(worker):
        with worker.open(average_every(2), exchange=ROUNDED) as loop:
            worker.step(2)
            with loop._save_on_any():
                return worker.x

    assert run_workers(script, 1) == [2]
    assert len(failed_meetings) == 1


def test_a_process_that_saves_alone_gets_the_common_model_and_one_warning_for_each_kind(monkeypatch, failed_meetings):
    def script(worker):
        with worker.open(average_every(2), exchange=ROUNDED) as loop:
            clock.monotonic = lambda: 10.0 * loop.steps
            monkeypatch.setattr(type(loop._group.buffers), "are_changing", True, raising=False)
            worker.step()
            worker.backward()
            loop.exchange()  # the script skips this update, after which the workers synchronise
            for with_state in (True, True, False):
                with loop._save_on_any(with_state):
                    assert worker.x == 1
                clock.monotonic = lambda: 27.0

    clock = SimpleNamespace(monotonic=float)
    monkeypatch.setattr(transport, "time", clock)
    monkeypatch.setattr(training_loop, "time", clock)
    with pytest.warns(QuorateWarning, match="not all processes save after step 2") as caught:
        run_workers(script, 1)
    assert len(caught) == 2
    assert failed_meetings == [("checkpoint", 2, 0), ("checkpoint", 2, 7), ("model", 2, 7)]


@pytest.mark.usefixtures("recwarn")
@pytest.mark.parametrize(
    ("traits", "kinds"),
    [
        ({"equal_replicas": True}, []),
        ({"equal_replicas": True, "has_outer_state": True}, ["checkpoint", "checkpoint"]),
        ({}, ["model", "checkpoint", "checkpoint"]),
    ],
)
def test_saving_waits_for_the_others_only_if_it_needs_something_of_theirs(failed_meetings, traits, kinds):
    def script(worker):
        with worker.open(make_program(**traits)) as loop:
            loop._save_on_any(with_state=False)
            loop._save_on_any()
            with loop.averaged():
                loop._save_on_any(with_state=False)
                loop._save_on_any()

    run_workers(script, 1)
    assert [kind for kind, _, _ in failed_meetings] == kinds


@pytest.mark.parametrize("method", ["begin_batch", "exchange", "average_copy"])
def test_changed_buffers_are_broadcast_without_a_call_of_the_model(method):
    def script(worker):
        worker.model.register_buffer("table", torch.zeros(1))
        with worker.open() as loop:
            worker.backward()
            worker.model.table += 1 + worker.rank
            worker.optimizer.step()
            worker.model.table += 1 + worker.rank
            if method == "average_copy":
                loop.average_copy([])
            else:
                getattr(loop, method)()
            return worker.model.table.item()

    assert run_workers(script) == [2, 2]


def test_processes_end_with_one_model_if_only_one_optimizers_steps_differ(capsys):
    def script(worker):
        optimizers = worker.make_two_optimizers()
        with worker.open(make_program(), optimizers):
            for stepping in (2, 1 + worker.rank):
                worker.backward()
                for each in optimizers[:stepping]:
                    each.step()
        return [each.tolist() for each in worker.model.parameters()]

    first, second = run_workers(script)
    assert "rank 0 after 2 and 1, but rank 1 after 2" in capsys.readouterr().err
    assert first == second
