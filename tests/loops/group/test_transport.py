"""Loops in a process group. A step moves rank 0 by 1 and rank 1 by 3, and so their mean by 2."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.distributed.algorithms.join import Join, Joinable
from torch.nn.parallel import DistributedDataParallel

from quorate.core.errors import QuorateError, QuorateWarning
from quorate.core.flat_views import materialize, write_slice
from quorate.core.prng import Rand
from quorate.core.torch_internals import set_joining
from quorate.loops.group import collectives, ddp_wrappers, processes, transport
from quorate.loops.group.outside_state import OPEN_LOOPS
from quorate.loops.group.program_adapter import LoopTraining
from quorate.loops.step.gain import AveragedGain
from quorate.programs.scaling import constants
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.training.optimizer_trial import Behaviour, Compensation
from tests.loops.group.ranks import ROUNDED, Point, average_every, make_program, run_workers

OWN_WEIGHTS = Behaviour(conflict="keeps master weights")
WITH_MOMENTUM = partial(torch.optim.SGD, momentum=0.9)


def test_a_loop_goes_from_the_model_of_rank_0_to_the_weighted_mean_and_then_lets_go():
    def script(worker):
        worker.load(x=10.0 + worker.rank)
        worker.model.register_buffer("table", torch.zeros(1))
        with worker.open(average_every(8), weights=(0.75, 0.25)):
            assert worker.transport.loops[0] in OPEN_LOOPS
            worker.step(2)
            worker.model.table.fill_(7 + worker.rank)
        assert worker.transport.loops[0] not in OPEN_LOOPS
        final = worker.x
        calls = worker.node.calls
        worker.backward()
        assert type(worker.model.x.grad) is torch.Tensor
        worker.optimizer.load_state_dict(worker.optimizer.state_dict())
        worker.optimizer.step()
        assert worker.node.calls == calls
        return final, worker.x, worker.model.table.item()

    assert run_workers(script) == [(13, 14, 7), (13, 16, 7)]


@pytest.mark.parametrize(("followers", "last"), [({}, 2), ({1: 0.5}, 4)])
def test_buffers_get_the_values_of_rank_0_when_all_workers_synchronise(followers, last):
    def script(worker):
        worker.model.register_buffer("table", torch.zeros(1))
        seen = []
        with worker.open(average_every(2)):
            worker.training.laggards.followers = followers
            for _ in range(2):
                worker.model.table += 1 + worker.rank
                worker.step()
                seen.append(worker.model.table.item())
        return seen

    assert run_workers(script) == [[1, 2], [2, last]]


@pytest.mark.parametrize("skipped", [0, 4])
def test_workers_average_after_the_last_step_by_the_clock(skipped):
    def script(worker):
        seen = []
        with worker.open(make_program(), steps=2 + skipped):
            worker.script.clock.is_used = bool(skipped)
            worker.script.clock.skip(skipped, 0.0)
            for _ in range(3):
                worker.step()
                seen.append((worker.x, worker.transport.common.has_own_model()))
        return seen

    assert run_workers(script) == [[(1, True), (4, False), (5, True)], [(3, True), (4, False), (7, True)]]


@pytest.mark.parametrize(("is_late", "is_uneven"), [(True, False), (False, True)])
def test_no_average_follows_a_last_step_that_not_all_workers_end_together(is_late, is_uneven):
    def script(worker):
        with worker.open(make_program(), steps=0):
            calls = worker.node.calls
            worker.training.is_uneven = is_uneven
            worker.transport.end_step(is_late)
            assert worker.node.calls == calls

    run_workers(script, 1)


def test_a_call_on_one_rank_is_refused():
    def script(worker):
        with worker.open() as loop:
            if worker.rank == 0:
                loop.synchronize()
            worker.step()

    with pytest.raises(QuorateError, match=r"must call `loop.synchronize\(\)`, but only rank 0 has"):
        run_workers(script)


def test_gradients_replace_local_steps_if_any_worker_would_undo_merges():
    def script(worker):
        if worker.rank == 1:
            worker.optimizer.behaviour = OWN_WEIGHTS
        with worker.open(average_every(8)):
            worker.step()
            return worker.x, worker.training.undoes_merges

    with pytest.warns(QuorateWarning, match="keeps master weights.* In place of `local_sgd`") as caught:
        assert run_workers(script) == [(2, True)] * 2
    assert len(caught) == 1


@pytest.mark.parametrize(
    ("program", "behaviour", "expected"),
    [
        (synchronous_sgd, OWN_WEIGHTS, (5, False)),
        (make_program(steps_locally=False), OWN_WEIGHTS, (5, True)),
        (make_program(), Behaviour(), (6, False)),
    ],
)
def test_an_optimizers_copy_of_the_weights_becomes_that_of_rank_0_unless_steps_are_local(program, behaviour, expected):
    def script(worker):
        worker.optimizer.behaviour = behaviour
        state = worker.optimizer.state[worker.model.x]
        state["master"] = torch.tensor([5.0 + worker.rank])
        with worker.open(program):
            worker.step()
        return state["master"].item(), worker.training.undoes_merges

    assert run_workers(script)[1] == expected


@pytest.mark.parametrize("program", [synchronous_sgd, average_every(8)])
def test_an_optimizer_that_only_one_rank_loads_within_the_loop_stops_the_run(program):
    def script(worker):
        with worker.open(program):
            saved = worker.optimizer.state_dict()
            if worker.rank == 0:
                worker.optimizer.load_state_dict(saved)
            worker.step()

    with pytest.raises(QuorateError, match=r"rank 0 has .* a checkpoint.* but rank 1 has none"):
        run_workers(script)


def test_each_optimizer_has_its_own_seed_and_name(capsys):
    def script(worker):
        optimizers = worker.make_two_optimizers()
        with worker.open(make_program(), optimizers, seed=7) as loop:
            first, second = (each.training for each in worker.transport.loops)
            assert (first.rand, second.rand) == (Rand(7), Rand(8))
            assert list(worker.transport.common.get_trained(1)) == ["y"]
            second.report("streams")
            worker.backward()
            optimizers[1].step()
            assert (worker.x, worker.y, loop.steps) == (0, 1, 1)
            assert worker.transport.common.has_own_model()

    run_workers(script, 1)
    assert capsys.readouterr().err == "optimizer 2, streams\n"


def make_lossy_program(is_mean=True, stretch=1.0):
    """Return a program whose own average is 50, whatever the workers have."""

    def offer(training, parameters):
        async def average():
            write_slice(parameters, slice(0, 2), torch.full((2,), 50.0))

        training.offer_average(average, is_mean)
        training.set_factors(1.0, stretch)

    return make_program(offer, works_in_place=True)


@pytest.mark.parametrize(
    ("is_mean", "then", "final"), [(True, "end", 2), (False, "end", 50), (True, "step", 50), (True, "synchronize", 50)]
)
def test_only_a_last_mean_that_the_script_has_seen_is_not_compressed(is_mean, then, final):
    def script(worker):
        with worker.open(make_lossy_program(is_mean)) as loop:
            worker.step()
            with loop.averaged():
                pass
            if then == "step":
                worker.step()
            if then == "synchronize":
                loop.synchronize()
        return worker.x

    assert run_workers(script) == [final] * 2


@pytest.mark.parametrize(("is_mean", "stretch", "final"), [(True, 1.0, 5), (False, 1.0, 50), (True, 1.5, 5)])
def test_a_parameter_that_any_script_sets_gets_the_exact_mean(is_mean, stretch, final):
    def script(worker):
        with worker.open(make_lossy_program(is_mean, stretch)):
            worker.step()
            if worker.rank == 0:
                worker.model.x.detach().fill_(7)
        return worker.x, worker.y

    assert run_workers(script) == [(final, 50)] * 2


def test_synchronize_within_averaged_is_undone_with_it():
    def script(worker):
        with worker.open(make_lossy_program()) as loop:
            worker.step()
            with loop.averaged():
                loop.synchronize()
                assert worker.x == 2
            return worker.x, worker.transport.common.has_own_model()

    assert run_workers(script) == [(1, True), (3, True)]


def test_the_common_model_is_the_last_average_with_later_loads():
    def script(worker):
        with worker.open(average_every(2), exchange=ROUNDED) as loop:
            worker.step(3)
            worker.load(y=20.0)
            with loop.common():
                assert (worker.x, worker.y) == (4, 20)
                with pytest.raises(QuorateError, match="made a step within"):
                    loop.exchange()
            return worker.x

    assert run_workers(script) == [5, 7]


@pytest.mark.parametrize(("skipped", "message"), [(0, "`steps=1`"), (4, "`steps=5`")])
def test_a_last_save_before_the_last_average_is_reported(skipped, message):
    def script(worker):
        with worker.open(make_program()):
            worker.step()
            worker.model.state_dict()
            if skipped:
                worker.script.clock.is_used = True
                worker.script.clock.skip(skipped, 0.0)

    with pytest.warns(QuorateWarning, match=message):
        run_workers(script, 1)


@pytest.mark.parametrize("use", [lambda model: model.state_dict(), lambda model: model.eval().train()])
@pytest.mark.parametrize(
    ("steps", "accept", "stops"),
    [([2], [], True), ([2, 3], [], True), ([1, 3, 5], [], True), ([2], ["own model"], False), (range(2, 7), [], False)],
)
def test_using_a_workers_own_model_stops_unless_it_comes_in_every_step(use, steps, accept, stops):
    def script(worker):
        with worker.open(make_program(), accept=accept):
            for step in range(8):
                worker.step()
                if step in steps:
                    use(worker.model)

    with pytest.raises(QuorateError, match="this worker's own model") if stops else nullcontext():
        run_workers(script, 1)


def test_checkpoints_of_own_models_are_reported_unless_all_ranks_save_them():
    def script(savers, worker):
        with worker.open(make_program()):
            worker.step()
            if worker.rank < savers:
                worker.model.state_dict()
                worker.optimizer.state_dict()
            worker.step()

    run_workers(partial(script, 2))
    with pytest.warns(QuorateWarning, match="only some processes have saved checkpoints"):
        run_workers(partial(script, 1))


def test_rates_that_differ_only_after_the_last_step_stop_nothing():
    def script(worker):
        with worker.open(make_program(resumable_in_loop=False)):
            worker.step()
            worker.optimizer.param_groups[0]["lr"] += worker.rank
        return worker.x

    first, second = run_workers(script)
    assert first == second


@pytest.mark.parametrize(("data", "notes"), [([[7], [7]], 1), ([[7], [8]], 0), ([[], []], 0), ([[7]], 0)])
def test_several_workers_with_the_same_data_are_told_so_once(capsys, data, notes):
    def script(worker):
        with worker.open(make_program()):
            worker.script.describe_data = lambda: data[worker.rank]
            worker.step(2)

    run_workers(script, len(data))
    assert capsys.readouterr().err.count("workers read the same data") == notes


def test_a_clock_gives_the_workers_one_seed_and_different_random_numbers(capsys):
    def script(worker):
        torch.default_generator.manual_seed(2**32 + 500)
        with worker.open(make_program(chooses_strategy=True), seed=30):
            worker.script.has_same_data = True
            place = worker.loop._step.begin_clock()
            assert place[:3] == (worker.rank, 2, 500 + 30)
            assert worker.training.has_clock
            assert worker.training.data.has_same_data
            worker.training.laggards.followers = {1: 0.25}
            assert place.get_speeds() == {1: 0.25}
            within = torch.rand(()).item()
        return within, torch.rand(()).item()

    within, after = zip(*run_workers(script, optimizer=WITH_MOMENTUM), strict=True)
    assert within[0] != within[1]
    assert after[0] == after[1]
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(("program", "sets_own_rate"), [(synchronous_sgd, True), (make_program(), False)])
def test_a_clock_warns_unless_the_gain_of_each_optimizer_is_measured(program, sets_own_rate):
    def script(adapting, worker):
        optimizers = [torch.optim.SGD([each]) for each in worker.model.parameters()]
        optimizers[1].behaviour = Behaviour(sets_own_rate=sets_own_rate)
        with worker.open(program, optimizers):
            for loop in worker.transport.loops[:adapting]:
                loop.training.set_factors(1.0, adapts_rate=True)
            worker.loop._step.begin_clock()
            worker.script.clock.is_running = True
            optimizers[1].step()

    run_workers(partial(script, 2), 1)
    with pytest.warns(QuorateWarning, match="shortens nothing"):
        run_workers(partial(script, 1), 1)


def test_several_optimizers_without_momentum_make_plain_steps():
    def script(worker):
        optimizers = [torch.optim.SGD([each], lr=1.0) for each in worker.model.parameters()]
        with worker.open(synchronous_sgd, optimizers):
            worker.loop._step.begin_clock()
            worker.script.clock.is_running = True
            for _ in range(3):
                worker.model.zero_grad()
                ((3, -1)[worker.rank] * (worker.model.x + worker.model.y)).sum().backward()
                for each in optimizers:
                    each.step()
            return worker.x, worker.script.clock.time

    with pytest.warns(QuorateWarning, match="shortens nothing.*GAN.*`max_gain`"):
        assert run_workers(script) == [(-3, 3)] * 2


@pytest.mark.parametrize("is_running", [True, False])
def test_averaged_gradients_raise_the_rate_while_the_clock_runs(capsys, monkeypatch, is_running):
    def script(worker):
        with worker.open():
            worker.loop._step.begin_clock()
            worker.script.clock.is_running = is_running
            (worker.model.x, worker.model.y)[worker.rank].sum().backward()
            worker.optimizer.step()
        return worker.x

    # The gradients are orthogonal, so the correlation falls from 1 to 0.8. A young model would add to that risk.
    monkeypatch.setattr(constants, "FITTED", constants.Constants(drift=0, caution=1))
    boost = (1 / 4 + 3 / 4 * 0.8**2) ** (-0.75 / 2) if is_running else 1
    assert run_workers(script, optimizer=WITH_MOMENTUM) == pytest.approx([-0.5 * boost] * 2)
    assert capsys.readouterr().err.count("act like a larger batch") == 1


def test_local_steps_do_not_get_the_gain_of_averaged_gradients(monkeypatch):
    def script(worker):
        with worker.open(make_program(chooses_strategy=True)):
            worker.loop._step.begin_clock()
            worker.script.clock.is_running = True
            worker.step()
        return worker.x

    monkeypatch.setattr(AveragedGain, "decide", lambda self: (2.0, 2.0))
    assert run_workers(script, 1, WITH_MOMENTUM) == [1]


@pytest.mark.parametrize("cause", ["", "several optimizers", "weights", "join()", "buffers"])
def test_the_program_learns_why_no_worker_may_fall_behind(cause):
    def script(worker):
        worker.model.register_buffer("table", torch.zeros(1))
        optimizers = None
        if cause == "several optimizers":
            optimizers = [WITH_MOMENTUM([each]) for each in worker.model.parameters()]
        with worker.open(make_program(chooses_strategy=True), optimizers) as loop:
            worker.loop._step.begin_clock()
            worker.training.laggards.why_all_lead()
            if cause == "weights":
                loop.set_batch_sizes([3])
            if cause == "join()":
                Wrapper(worker.model, joins=True)
            if cause == "buffers":
                worker.model.table += 1
            return worker.training.laggards.why_all_lead()

    (reason,) = run_workers(script, 1, WITH_MOMENTUM)
    assert cause in reason
    assert bool(reason) == bool(cause)


def test_only_followers_can_be_behind_and_their_models_do_not_count():
    def script(worker):
        with worker.open(make_program()):
            worker.step()
            worker.training.laggards.followers = {1: 0.5}
            assert not worker.transport.passes.is_behind()
            worker.training.laggards.is_behind = lambda: True
            assert worker.transport.passes.is_behind() == (worker.rank == 1)
            worker.model.x.detach().square_()
        return worker.x

    assert run_workers(script, 3) == [(1 + 25) / 2] * 3


def test_sitting_out_passes_a_step_without_an_update():
    def script(worker):
        seen = []
        with worker.open(make_program(lambda training, _: seen.append(training.laggards.sits_out))) as loop:
            worker.transport.passes.note_obstacle("it logs")
            assert worker.training.laggards.why_all_step == "it logs"
            worker.transport.passes.sit_out()
            worker.step()
            return seen, worker.x, loop.steps, worker.script.clock.time

    assert run_workers(script, 1) == [([True, False], 1, 2, 2)]


def test_only_the_scripts_collectives_are_counted_and_only_in_a_stream(monkeypatch):
    def script(worker):
        monkeypatch.setattr(collectives, "count_collectives", lambda _: worker.node.calls)
        with worker.open(make_program(chooses_strategy=True)) as loop:
            worker.loop._step.begin_clock()
            assert worker.transport.passes.count_collectives() is None
            worker.training.stream.is_on = True
            before = worker.transport.passes.count_collectives()
            worker.step()
            assert worker.transport.passes.count_collectives() == before
            worker.node.all_reduce(torch.ones(1))
            loop.synchronize()
            assert worker.transport.passes.count_collectives() == before + 2
            monkeypatch.setattr(collectives, "count_collectives", lambda _: None)
            worker.step()
            assert worker.transport.passes.count_collectives() is None

    run_workers(script, 1, WITH_MOMENTUM)


def test_the_collectives_of_a_second_optimizer_are_not_the_scripts(monkeypatch):
    def script(worker):
        monkeypatch.setattr(collectives, "count_collectives", lambda _: worker.node.calls)
        optimizers = [torch.optim.SGD([each], lr=1.0, momentum=0.9) for each in worker.model.parameters()]
        with worker.open(make_program(chooses_strategy=True), optimizers):
            worker.loop._step.begin_clock()
            worker.training.stream.is_on = True
            counted = worker.transport.passes.count_collectives()
            made = worker.node.calls
            worker.backward()
            for each in optimizers:
                each.step()
            assert worker.node.calls > made
            assert worker.transport.passes.count_collectives() == counted

    run_workers(script, 1)


def test_own_time_is_that_since_the_start_outside_all_programs(monkeypatch):
    def script(worker):
        with worker.open(optimizers=worker.make_two_optimizers()):
            clock.monotonic = lambda: 110.0
            return worker.transport.processes.now(), worker.transport.processes.read_own_seconds()

    clock = SimpleNamespace(monotonic=lambda: 100.0)
    monkeypatch.setattr(processes, "time", clock)
    monkeypatch.setattr(LoopTraining, "program_seconds", 1.5)
    assert run_workers(script, 1) == [(10, 7)]


class Wrapper(DistributedDataParallel):
    """A DDP without a process group, which notes whether its last pass would have averaged the gradients."""

    def __init__(self, module, broadcast_buffers=True, joins=False):
        nn.Module.__init__(self)
        Joinable.__init__(self)
        set_joining(self, joins)
        self.module = module
        self.broadcast_buffers = broadcast_buffers
        self.require_backward_grad_sync = self.require_forward_param_sync = True
        self._divide_by_initial_world_size = False

    def _pre_forward(self):
        self.averages = self.require_backward_grad_sync

    def forward(self, distance):
        self._pre_forward()
        return self.module(distance)


def test_only_wrappers_of_the_model_are_silenced_and_only_within_the_loop(monkeypatch):
    def list_averaging(wrappers):
        for each in wrappers:
            each(1)
        return [each.averages for each in wrappers]

    def script(worker):
        plain_enter = Join.__enter__
        earlier = Wrapper(worker.model)
        monkeypatch.setattr(ddp_wrappers, "find_ddp_wrappers", lambda model: [earlier])
        with worker.open():
            wrappers = [earlier, Wrapper(nn.Sequential(worker.model, Point())), Wrapper(Point())]
            assert list_averaging(wrappers) == [False, False, True]
        assert list_averaging(wrappers) == [True] * 3
        assert Join.__enter__ is plain_enter

    run_workers(script, 1)


@pytest.mark.parametrize(
    ("program", "broadcasts", "value"),
    [(synchronous_sgd, True, 1), (synchronous_sgd, False, 2), (average_every(1), False, 1)],
)
def test_buffers_stay_local_only_where_ddp_would_leave_them(program, broadcasts, value):
    def script(worker):
        worker.model.register_buffer("table", torch.zeros(1))
        with worker.open(program):
            wrapper = Wrapper(worker.model, broadcasts)
            wrapper(1 + worker.rank).backward()
            worker.model.table += 1 + worker.rank
            worker.optimizer.step()
            wrapper(1)
            return worker.model.table.item()

    assert run_workers(script) == [1, value]


def test_a_join_around_the_loop_allows_unequal_steps():
    def script(worker):
        with worker.open():
            Wrapper(worker.model, joins=True)
            worker.step(1 + worker.rank)
        return worker.x

    assert run_workers(script) == [2 + 3] * 2


@pytest.mark.parametrize("joins", [False, True])
def test_a_wrapper_broadcasts_buffers_before_a_forward_pass(joins):
    def script(worker):
        worker.model.register_buffer("table", torch.zeros(1))
        with worker.open():
            wrapper = Wrapper(worker.model, joins=joins)
            worker.model.table += 1 + worker.rank
            wrapper(1)
            return worker.model.table.item()

    assert run_workers(script) == [2 if joins else 1] * 2  # within a join, DDP takes those of the last rank


def test_an_average_is_refused_after_a_worker_has_joined():
    def script(worker):
        with worker.open() as loop:
            Wrapper(worker.model, joins=True)
            if worker.rank == 0:
                loop.synchronize()

    with pytest.raises(QuorateError, match="one has run out of inputs"):
        run_workers(script)


@pytest.mark.parametrize("has_clock", [False, True])
def test_equal_first_batches_stop_a_run_whose_clock_would_count_them(has_clock):
    def script(accept, worker):
        with worker.open(accept=accept):
            worker.script.clock.is_used = has_clock
            worker.model(1).backward()
            worker.optimizer.step()

    expect = partial(pytest.raises, QuorateError) if has_clock else partial(pytest.warns, QuorateWarning)
    with expect(match="same first batch"):
        run_workers(partial(script, []))
    run_workers(partial(script, ["same batches"]))


@pytest.mark.parametrize(("later_steps", "accept"), [(1, []), (1, ["own model"]), (0, [])])
def test_a_common_model_that_does_not_exist_stops_only_a_training_that_goes_on(recwarn, later_steps, accept):
    def script(worker):
        with worker.open(average_every(4), accept=accept) as loop:
            worker.step()
            with loop.common():
                pass
            worker.step(later_steps)
        return worker.x

    if later_steps and not accept:
        with pytest.raises(QuorateError, match="had no common model"):
            run_workers(script)
        return
    assert run_workers(script) == [2 * (1 + later_steps)] * 2
    assert any("lacks the final model" in str(each.message) for each in recwarn) == (not accept)


def test_the_common_model_covers_all_optimizers_and_their_states_outlast_the_loop():
    def script(worker):
        optimizers = worker.make_two_optimizers()
        with worker.open(average_every(2), optimizers, exchange=ROUNDED) as loop:
            worker.backward()
            for each in optimizers:
                each.step()
            with loop.common():
                assert (worker.x, worker.y) == (0, 0)
        assert all("quorate" in each.param_groups[0] for each in optimizers)

    run_workers(script, 1)


def test_local_steps_see_what_kahan_summation_holds_back():
    def script(worker):
        worker.optimizer.behaviour = Behaviour(compensation=Compensation("error", -1.0))
        worker.optimizer.state[worker.model.y]["error"] = torch.tensor([0.25])
        with worker.open(make_program(works_in_place=True)):
            return materialize(worker.training.initial().compensation).tolist()

    assert run_workers(script, 1) == [[0, -0.25]]


def test_a_sharded_model_needs_a_suitable_program_and_equal_shares(monkeypatch):
    def script(worker):
        with pytest.raises(QuorateError, match="`this program` can't train a sharded model"):
            worker.open(make_program())
        with worker.open() as loop:
            worker.training.shares = [3]
            loop.set_batch_sizes([3])
            assert (loop.shares, worker.training.weights) == ([1], None)
            with loop._save_on_any():
                assert worker.transport.common.has_shown_mean

    def shard(*arguments, plain=transport.ReplicatedModel):
        model = plain(*arguments)
        model.is_sharded = True
        return model

    monkeypatch.setattr(transport, "ReplicatedModel", shard)
    run_workers(script, 1)


def test_a_saved_state_is_dropped_with_a_warning_if_its_model_is_not_loaded():
    def script(worker):
        with worker.open(average_every(2), exchange=ROUNDED):
            worker.step()
            saved = worker.optimizer.state_dict()
            worker.step()
            worker.optimizer.load_state_dict(saved)
            worker.step()

    with pytest.warns(QuorateWarning, match="not those that it was saved with"):
        run_workers(script, 1)


@pytest.mark.parametrize("writer", [0, 1])
def test_a_large_buffer_that_begins_to_change_through_data_stops_all_ranks(writer):
    def script(worker):
        worker.model.register_buffer("table", torch.ones(70_000))
        with pytest.raises(QuorateError, match="`table` has begun to change"), worker.open():  # noqa: PT012
            worker.step(4)
            worker.model.table.data += worker.rank == writer
            worker.step(32)

    run_workers(script)
