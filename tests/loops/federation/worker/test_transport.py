"""What a worker's transport makes of given answers of its server."""

from __future__ import annotations

import math
import sys
from contextlib import nullcontext
from unittest.mock import Mock

import pytest
import torch
from torch.optim import SGD, Adam
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR
from torch.utils.data import DataLoader, DistributedSampler

import quorate
from quorate.core.errors import QuorateError, QuorateWarning, RunError
from quorate.loops.federation.worker import transport
from quorate.loops.federation.worker.preemption import Preempted
from quorate.loops.federation.worker.script_end import RunEnded
from quorate.loops.log import RECEIVERS
from quorate.loops.node.team import Team
from quorate.loops.step import watched
from quorate.programs.rounds.averager import OtherRun
from quorate.programs.rounds.messages import PARAMETERS, Cursor, Report, Schedule, compute_checksum, compute_crc
from quorate.training.optimizer_trial import Behaviour
from tests.loops.federation.worker.stand_ins import DPOptimizer, Group


def warns(text, when=True):
    return pytest.warns(QuorateWarning, match=text) if when else nullcontext()


def refuses(text, when=True):
    return pytest.raises(QuorateError, match=text) if when else nullcontext()


def use_adam(process):
    process.optimizers = [Adam(process.model.parameters(), 0.5)]
    return process


def use_two_optimizers(process):
    process.optimizers = [SGD([process.model.weight], 0.5), SGD([process.model.bias], 2.0)]
    return process


def join_with_clock(process, **settings):
    process.join(**settings)
    return process.loop._step.begin_clock()


@pytest.fixture
def process(make_process):
    return make_process()


@pytest.fixture
def team(make_process):
    """Return the two processes of a worker; the first one must act first."""
    group = Group()
    yield make_process().join(group), make_process().join(Group(group))
    assert not group.sent


# The start.


def test_a_worker_connects_with_its_run_its_timeout_and_the_checksums_of_its_model(process):
    process.model.register_buffer("running_mean", torch.ones(2))
    process.join(sampler=[DistributedSampler(range(4), 1, 0)])
    link = process.link
    model = process.rounds.common
    assert (link.invitation.run, link.timeout, process.rounds.worker) == ("mine", 45.0, 2)
    assert (link.hello.checksum, link.hello.crc) == (compute_checksum(model[PARAMETERS]), compute_crc(model))
    assert all([link.hello.generators, link.hello.samplers, process.signal.is_watched])
    assert len(link.lines) == process.count_lines("step 0: `anna` has the run's model") == 1
    process.leave()
    assert (link.is_closed, process.rounds.farewells) == (True, [None])
    assert len(RECEIVERS) == 1  # the warning about a late value


@pytest.mark.parametrize(("generator", "samplers"), [(False, False), (True, False), (False, True)])
def test_all_processes_replace_only_the_seeds_that_another_worker_has_used(make_process, generator, samplers):
    first = Group()
    for group in (first, Group(first)):
        sampler = DistributedSampler(range(4), 1, 0)
        process = make_process(same_generator=generator, same_samplers=samplers).join(group, sampler=[sampler])
        assert (bool(process.global_seeds), sampler.seed != 0) == (generator, samplers)
        assert process.loop._adapt_to_framework() == (generator or samplers)
        assert process.count_lines("were reseeded") == (group is first and (generator or samplers))


def test_new_seeds_depend_on_the_runs_seed_the_worker_and_its_first_step(make_process):
    seeds = set()
    for seed, number, step in [(0, 1, 0), (5, 1, 0), (0, 2, 0), (0, 1, 7)]:
        process = make_process(same_generator=True, step=step)
        process.link.identity.number = number
        seeds.update(process.join(seed=seed).global_seeds)
    assert len(seeds) == 4


def test_a_replacement_with_opacus_and_without_a_ledger_is_refused(make_process):
    process = make_process(step=7, has_predecessor=True)
    process.optimizers = [DPOptimizer(process.optimizers[0])]
    with pytest.raises(QuorateError, match="accountant knows no earlier step"):
        process.join()


@pytest.mark.parametrize(("step", "is_last"), [(0, False), (7, False), (7, True)])
def test_with_opacus_the_server_chooses_no_seed_and_gets_no_logged_value(make_process, step, is_last):
    process = make_process(step=step, is_last=is_last, same_generator=True, same_samplers=True)
    process.optimizers = [DPOptimizer(process.optimizers[0])]
    assert process.join().count_lines("has ended already") == is_last
    quorate.log(loss=1.0)
    process.step()
    report = process.rounds.take_report(True)
    assert report is None or not report.values
    assert not process.transport.has_new_seeds
    assert process.count_lines("only the noisy steps") == 1
    with pytest.raises(QuorateError, match="other batches than Opacus counts"):
        process.loop._step.begin_clock()
    with pytest.raises(QuorateError, match="without Opacus's noise"):
        process.optimizers[0].original_optimizer.step()


@pytest.mark.parametrize(
    ("step", "settings", "problem"),
    [(0, {"aggregator": "median"}, "robust aggregator"), (9, {}, "can't follow the run from its model of step 9")],
)
def test_an_optimizer_that_undoes_merges_needs_all_shared_steps(make_process, monkeypatch, step, settings, problem):
    monkeypatch.setattr(watched, "try_optimizer", lambda _: Behaviour(conflict="keeps master weights"))
    with pytest.raises(QuorateError, match=f"keeps master weights.*{problem}"):
        make_process(step=step).join(**settings)


def test_merges_see_the_compensation_of_the_optimizer(process, monkeypatch):
    monkeypatch.setattr(watched.WatchedScript, "view_compensation", lambda *_: "compensation")
    monkeypatch.setattr(transport.ModelParts, "read", lambda _: {PARAMETERS: torch.zeros(3)})
    assert process.join().rounds.parts.parameters.compensation == "compensation"


def test_processes_with_different_invitations_are_refused(process):
    other = Group()
    other.gather_json("bert")
    with pytest.raises(QuorateError, match="different invitations"):
        process.join(Group(other))


@pytest.mark.parametrize(
    ("welcome", "only_rates", "has_state", "is_refused"),
    [
        ({}, True, True, True),
        ({"step": 5}, False, False, True),
        ({"step": 5}, True, False, False),
        ({"step": 5}, False, True, False),
        ({"step": 5, "is_last": True}, True, False, True),
    ],
)
def test_different_settings_are_refused_unless_a_schedule_explains_them(
    make_process, welcome, only_rates, has_state, is_refused
):
    for accept in ([], ["different settings"]):
        process = use_adam(make_process(**welcome))
        process.link.difference = "has another `eps`"
        process.link.differs_only_in_rates = only_rates
        if has_state:
            process.step()
        with refuses("this worker has another `eps`", when=is_refused and not accept):
            process.join(accept=accept)


def test_all_processes_refuse_different_settings(make_process):
    first = Group()
    for group in (first, Group(first)):
        process = make_process()
        process.link.difference = "has another `eps`" if group is first else ""
        with refuses("another `eps`"):
            process.join(group)


# Learning rates and updates.


@pytest.mark.parametrize(
    ("step", "warms_up", "has_state", "factor"),
    [(4, True, False, 1 / 5), (4, False, False, 1), (4, True, True, 1), (0, True, False, 1)],
)
def test_only_a_new_adam_in_a_running_training_warms_up(make_process, step, warms_up, has_state, factor):
    process = use_adam(make_process(step=step, warms_up=warms_up, scale=-3.0))
    if has_state:
        process.step()
    assert process.join().step() == pytest.approx(0.5 * factor)
    (update,) = process.rounds.updates
    assert update["scale"] == (-3.0 if factor < 1 else None)
    assert update["rate"] == pytest.approx(0.5 * 2 / 6 if factor < 1 else 0.5)  # of its second step, the run's sixth


@pytest.mark.parametrize(("boost", "gain"), [(2.0, 2), (0.5, 1)])
def test_an_update_gets_the_factors_of_the_pace(make_process, boost, gain):
    process = make_process(pace={"boost": boost, "stretch": 1.5}).join(workers=8)
    assert process.transport.before_update(0).factors == (boost, 1.5, None, gain, (), 0.0, False)


def test_each_optimizer_gets_its_own_part_of_the_runs_rates(make_process):
    process = make_process(step=9, schedule=Schedule(step=8, made=8, rates=(0.125, 0.25)))
    use_two_optimizers(process).join().step()
    assert process.read_weights() == [0.125, 0.125, 0.25]
    assert process.rounds.updates[0]["rate"] == 0.25
    assert [list(process.transport.common.get_trained(each)) for each in range(2)] == [["weight"], ["bias"]]


def test_an_update_describes_the_script(make_process):
    process = use_two_optimizers(make_process(step=5))
    process.optimizers[1].param_groups[0]["momentum"] = 0.75
    process.join().loop.set_batch_sizes([24])
    process.step(skipped=3)
    process.step()
    first, second = process.rounds.updates
    assert 1 << 16 < first["first_batch"] < 1 << 52
    assert second == {
        "first_batch": first["first_batch"],
        "samples": 24,
        "follows_validation": False,
        "standing": None,
        "ledger": None,
        "rate": 2.0,
        "scale": None,
        "cursor": None,
        "momentum": 0.75,
        "schedule": Schedule(step=9, made=1, origin=5, rates=(0.5, 2.0)),
        "entry_seconds": 0.0,
        "lacks_room": False,
        "micro_batches": 1,
    }


@pytest.mark.parametrize("first_read", [0, 3, 16])
def test_a_rate_counts_as_computed_once_the_script_reads_the_runs_step(process, first_read):
    process.join()
    for _ in range(first_read):
        process.step()
    process.optimizers[0].param_groups[0]["lr"] = 1 / (3 + process.loop.steps)
    process.step()
    assert process.rounds.updates[-1]["schedule"].is_computed


def test_only_the_time_in_an_exchange_after_the_gpus_work_counts_as_waiting(process):
    def exchange():
        process.link.time += 0.5
        assert process.rounds.is_computed()
        process.link.time += 0.25

    async def download():
        process.link.time += 60

    process.rounds.begin = download
    process.join()
    process.rounds.on_exchange = exchange
    quorate.log(loss=3.0)
    process.step()
    process.link.time += 2
    assert process.link.time == 162.75
    assert process.rounds.take_report(False) == Report(steps=1, seconds=2.75, waited=0.25, values={"loss": 3.0})
    assert (process.transport.processes.now(), process.transport.processes.read_own_seconds()) == (2.75, 12.5)


def test_the_gpu_takes_over_after_the_first_step_and_learns_of_each_step(process, monkeypatch):
    gpu = Mock(entry_seconds=0.125)
    monkeypatch.setattr(transport, "WorkerGpu", lambda *_: gpu)
    use_two_optimizers(process).optimizers[0].param_groups[0]["momentum"] = 0.5  # only this one gets a state
    process.join()
    for made in (1, 2):
        process.step()
        assert (gpu.take_over.call_count, gpu.end_step.call_count) == (1, made)
    assert gpu.take_over.call_args.args[2] is False
    assert process.rounds.updates[-1]["entry_seconds"] == 0.125


def test_a_reload_drops_the_logged_values_and_restarts_the_optimizer_once(process):
    use_adam(process).join().step()
    quorate.log(loss=1e9)
    process.rounds.reloads = 1
    assert process.rounds.take_report(True) is None
    process.step(skipped=2)
    assert not process.optimizers[0].state
    assert [process.step(), process.step()] == pytest.approx([0.5 * 1 / 5, 0.5 * 2 / 6])  # after 4 steps of the run
    assert process.rounds.take_report(True) == Report(steps=2, seconds=0, waited=0)


# Notes and warnings.


@pytest.mark.usefixtures("default_output")
def test_a_worker_says_what_happens_and_prints_no_settings_unasked(process):
    process.join(program="auto")
    process.step(pace={"period": 20})
    (line,) = process.link.lines
    assert line.startswith("step 0: `anna` has the run's model; the workers train on different batches, and exchange")
    assert line.endswith("while they compute, until they have done the work of 1000 steps")


@pytest.mark.parametrize("has_clock", [False, True])
def test_auto_prints_each_new_pace_and_what_a_long_cycle_means_for_a_clock(process, has_clock):
    process.join(program="auto")
    if has_clock:
        process.loop._step.begin_clock()
    process.step(pace={"boost": 2.0})
    process.step(pace={"period": 20})
    process.step()
    assert [process.count_lines(f"step {each}: ") for each in range(1, 5)] == [1, 0, 1, 0]
    assert process.count_lines("only every 40 steps") == has_clock


@pytest.mark.parametrize(("accept", "stops"), [((), True), (["different data"], False)])
def test_different_data_stop_a_worker_that_has_no_room_for_shared_gradients(process, monkeypatch, accept, stops):
    monkeypatch.setattr("quorate.programs.local_steps.skew.free_memory", lambda device: 0)
    process.join(program="auto", accept=accept)
    with pytest.raises(QuorateError, match="can't share their gradients") if stops else nullcontext():
        process.step(pace={"skew": 0.4})
        process.step()


def test_different_data_are_named_once(process):
    process.join(program="auto")
    process.step(pace={"skew": 0.4})
    process.step()
    assert process.count_lines("data differ (40%") == 1


@pytest.mark.parametrize(
    ("skipped", "settings", "notes"),
    [(7, {}, 1), (6, {}, 0), (7, {"weighting": "equal"}, 0), (7, {"aggregator": "median"}, 0)],
)
def test_a_worker_below_70_percent_of_the_steps_says_once_that_its_data_count_less(process, skipped, settings, notes):
    process.join(**settings).step(skipped)
    for _ in range(15):
        process.step()
    assert process.count_lines("has made 70%") == notes  # 16 of 23 steps are 69.6 %
    process.step(notes)
    assert process.count_lines("has made") == notes


@pytest.mark.parametrize("is_newcomer", [True, False])
def test_the_speed_counts_from_a_newcomers_first_round_or_from_a_reload(make_process, is_newcomer):
    process = make_process(step=30 if is_newcomer else 0).join(period=2)
    process.step()
    process.rounds.reloads = int(not is_newcomer)
    process.step(skipped=100)
    for _ in range(16):
        assert not process.count_lines("has made")
        process.step(skipped=1)
    assert process.count_lines("has made 50%") == 1


@pytest.mark.parametrize("excuse", [None, "start", "no predecessor", "clock", "reads steps", "checkpoint", "shuffles"])
def test_a_replacement_that_begins_its_data_anew_is_refused(make_process, heap, excuse):
    process = make_process(step=0 if excuse == "start" else 9, has_predecessor=excuse != "no predecessor")
    if excuse == "checkpoint":
        use_adam(process).step()
    process.join()
    if excuse == "clock":
        process.loop._step.begin_clock()
    if excuse == "reads steps":
        assert process.loop.steps == 9
    loader = DataLoader(range(90), shuffle=excuse == "shuffles")
    heap += [loader, iter(loader)]
    next(heap[-1])
    process.transport._has_loader_to_compare = False
    with refuses("joins at step 9, but begins its data anew", when=excuse is None):
        process.step()
    assert bool(process.rounds.updates) == (excuse is not None)


@pytest.mark.parametrize(("checksums", "masks", "notes"), [([5], False, 1), ([], False, 0), ([5], True, 0)])
def test_whole_passes_over_data_that_are_not_private_get_one_note(process, checksums, masks, notes):
    process.join(secure_aggregation=masks).script.describe_data = lambda: checksums
    process.step()
    process.step()
    assert process.count_lines("passes over them multiply") == notes
    assert ("first_batch" in process.rounds.updates[0]) != masks


@pytest.mark.parametrize("has_clock", [False, True])
def test_a_checkpoint_of_the_workers_own_model_stops_it(process, has_clock):
    process.join()
    if has_clock:
        process.loop._step.begin_clock()
    process.step()
    process.model.state_dict()
    process.optimizers[0].state_dict()
    process.step()
    with pytest.raises(QuorateError, match="saves this worker's own model"):
        process.step()


@pytest.mark.parametrize(
    ("step", "settings", "is_refused"),
    [
        (0, {"steps": None}, True),
        (0, {"steps": None, "accept": ["unknown length"]}, False),
        (0, {"steps": None, "program": "synchronous_sgd"}, False),
        (5, {"steps": None, "program": "synchronous_sgd"}, True),
        (5, {}, False),
    ],
)
def test_a_cosine_needs_the_runs_length_if_steps_may_be_skipped(make_process, step, settings, is_refused):
    process = make_process(step=step)
    process.join(scheduler=CosineAnnealingLR(process.optimizers[0], 10), **settings)
    with refuses("the run has no `steps`", when=is_refused):
        process.step()


def test_skipped_steps_need_no_length_without_a_schedule(process):
    process.join(steps=None).step(skipped=1)
    process.step()


def test_a_rate_by_hand_may_lag_two_cycles_behind_the_run(make_process):
    schedule = Schedule(step=115, made=78, rates=(0.5,), is_by_hand=True)  # 0.9 * (116 - 16) - 2 * 6 steps
    process = make_process(step=116, schedule=schedule).join()
    process.step()
    with pytest.raises(QuorateError, match="no worker's has kept up"):
        process.step()


# The clock of `split_work`.


@pytest.mark.parametrize(("step", "numbers", "share"), [(0, (1, 4), 1), (7, (22, 23), 3)])
def test_each_process_has_its_place_in_the_data_and_a_latecomer_has_no_share(
    make_process, monkeypatch, step, numbers, share
):
    monkeypatch.setattr(Team, "separate_draws", lambda *_: None)  # which needs a real process group
    monkeypatch.setattr(Team, "begin_own_steps", lambda _: None)
    first = Group()
    for number, group in zip(numbers, [first, Group(first)], strict=True):
        place = join_with_clock(make_process(step=step), group=group, workers=3, seed=5)
        assert place[:4] == (number, 6, 5, False)
        assert place.share.cursor == Cursor(share)
        assert place.share.find_start(0) == (None if step else (number, 0))


def test_a_worker_reports_its_cursor_and_takes_an_offer_only_of_another_share(process):
    share = join_with_clock(process, workers=3).share
    process.step()
    share.advance(Cursor(1, 0, 4))
    process.step(cursor=Cursor(1, 0, 2))
    process.step(cursor=Cursor(2, 1, 3))
    process.step()
    cursors = [each["cursor"] for each in process.rounds.updates]
    assert cursors == [None, Cursor(1, 0, 4), Cursor(1, 0, 4), Cursor(2, 1, 3)]


def test_a_latecomer_with_a_clock_has_the_runs_time_and_rate(make_process):
    process = make_process(step=12, pace={"boost": 2.0}, schedule=Schedule(step=10, clock=30, rates=(0.125,)))
    join_with_clock(process, workers=2)
    assert process.script.clock.due == 30 + 2 * 2
    assert process.step() == pytest.approx(2 * 0.125 / 2**2)  # the rest of plain SGD's step waits
    assert process.rounds.updates[0]["schedule"] == Schedule(step=13, made=1, origin=12, rates=(0.125,), clock=34)


def test_a_worker_knows_its_own_schedule_after_the_server_has_renumbered_it(process):
    join_with_clock(process)
    process.step(schedule=Schedule(step=1, clock=1, sources=(6,)))
    assert process.script.clock.due == 1
    process.rounds.worker = 6
    process.step()
    assert process.script.clock.due == 0


def test_a_clock_without_an_adaptive_rate_gets_a_warning(make_process):
    with warns("shortens nothing"):
        join_with_clock(make_process(pace={"adaptive_rate": False}))


def test_a_script_without_a_clock_is_refused_in_a_run_with_one(make_process):
    with pytest.raises(QuorateError, match="but this script does not"):
        make_process(schedule=Schedule(clock=1)).join().step()


@pytest.mark.parametrize("has_signal", [False, True])
def test_the_last_step_of_the_clock_ends_the_run_even_after_sigterm(process, has_signal):
    join_with_clock(process, steps=9)
    process.script.clock.skip(7, 0)
    process.step()
    assert not process.rounds.endings
    if has_signal:
        process.signal.arrive()
    process.step()
    assert (process.loop.is_over, process.loop.steps) == (True, 9)
    process.leave()
    assert process.rounds.endings == [("finish", 9)]


@pytest.mark.parametrize(("steps", "time", "due"), [(50, 20, 50), (None, 20, 40), (None, 2, 8), (None, None, 8)])
def test_after_the_end_a_clock_may_run_to_the_length_or_to_twice_the_runs_time(process, steps, time, due):
    join_with_clock(process, steps=steps)
    process.step(skipped=3, ends_run=True, schedule=time and Schedule(step=4, clock=time))
    clock = process.script.clock
    assert (clock.due, clock.is_behind) == (due, False)
    clock.skip(due - 1, 0)
    process.step()
    with warns("loop is left"), pytest.raises(RunEnded):
        process.step()


# Several processes.


def test_the_second_process_follows_the_step_the_pace_and_the_end(team):
    first, second = team
    first.rounds.on_exchange = first.link.on_idle
    first.step(skipped=4, pace={"boost": 3.0})
    second.step()
    assert (second.loop.steps, second.loop.is_over) == (5, False)
    assert first.step(ends_run=True) == second.step() == 1.5
    assert second.loop.is_over
    assert first.rounds.updates[0]["schedule"].processes == 2
    first.rounds.set_common([1, 2, 3])
    for each in team:
        each.step()
        assert each.read_weights() == [1, 2, 3]


def test_the_second_process_gets_only_the_parameters_that_a_round_has_changed(team):
    first, second = team
    for value, changed, bias in [(7, [slice(2, 3)], 7), (9, [], 7.5)]:
        first.rounds.set_common([value] * 3)
        first.rounds.on_exchange = lambda: first.rounds.parts.write(first.rounds.common)
        first.rounds.changed += changed
        first.step()
        assert second.step() == 0.5
        assert second.read_weights()[2] == bias


def test_a_step_without_news_sends_no_tensors(process):
    group = Group()
    process.join(group)
    group.broadcast = Mock()
    process.step()
    group.broadcast.assert_not_called()


def test_a_restarted_party_may_begin_with_the_batch_of_its_predecessor(make_process):
    process = make_process(step=9).join(own_data=True)
    process.step(same_batch=True)


@pytest.mark.parametrize("welcome", [{"step": 9}, {"has_predecessor": True}])
def test_a_replacement_may_begin_with_the_batch_of_its_predecessor(make_process, welcome):
    process = make_process(**welcome).join()
    process.step(same_batch=True)
    process.step()
    assert process.count_lines("the same batch") == 1


def test_all_processes_refuse_the_same_batch(team):
    for each in team:
        with refuses("the same batch"):
            each.step(same_batch=True)


def test_only_the_first_process_prints(team):
    first, second = team
    first.step(pace={"skew": 0.5})
    second.link.lines.clear()
    second.step()
    assert (second.link.lines, second.transport.processes.now(), second.transport.processes.read_own_seconds()) == (
        [],
        0,
        0,
    )


def test_averaged_shows_the_servers_model_on_all_processes_and_common_on_the_first(team):
    first, second = team
    first.rounds.set_common([1, 2, 3])
    for each in team:
        each.step()
        with each.loop.averaged():
            assert each.read_weights() == [1, 2, 3]
        assert each.read_weights() == [0.5] * 3
    with first.loop.common():
        assert first.read_weights() == [1, 2, 3]
    with refuses("only the first process"), second.loop.common():
        pass


# SIGTERM and errors.


def test_sigterm_on_the_first_process_ends_all_after_the_step(team):
    team[0].signal.arrive()
    for each in team:
        with pytest.raises(Preempted):
            each.step()
        assert each.script.was_interrupted
    assert team[0].rounds.endings == ["leave"]


def test_sigterm_interrupts_once_and_only_between_steps(process):
    process.join()
    process.rounds.on_exchange = process.signal.interrupt
    process.transport.before_update(0)
    process.signal.interrupt()
    process.step()
    with pytest.raises(Preempted):
        process.signal.interrupt()
    process.signal.interrupt()


def test_sigterm_does_not_interrupt_a_process_that_waits_for_the_last_model(process):
    group = Group()
    process.join(group)
    group.broadcast = lambda _: process.signal.interrupt()
    process.transport.finish()
    with pytest.raises(Preempted):
        process.signal.interrupt()


@pytest.mark.parametrize(("has_signal", "given", "status"), [(True, None, 143), (True, 3, 3), (False, 0, 0)])
def test_a_script_that_exits_after_sigterm_hands_in_its_steps_and_fails(process, has_signal, given, status):
    process.join().step()
    if has_signal:
        process.signal.arrive(is_fatal=False)
    with pytest.raises(SystemExit) as caught, process.loop:
        sys.exit(given)
    process.signal.interrupt()
    assert (caught.value.code, process.rounds.endings) == (status, ["leave"] if has_signal else [])


@pytest.mark.parametrize("is_over", [False, True])
def test_a_script_that_handles_sigterm_and_ends_its_loop_does_not_end_the_run(process, is_over):
    process.join().signal.arrive(is_fatal=False)
    process.step(ends_run=is_over)
    process.leave()
    assert process.rounds.endings == [("finish", 0) if is_over else "leave"]


def test_the_other_processes_are_kept_waiting_except_after_an_error(process):
    group = Group()
    process.join(group)
    process.rounds.on_exchange = process.link.on_idle
    group.sent.clear()
    process.link.on_idle()
    assert len(group.sent) == 1
    process.signal.arrive()
    process.transport.leaving.begin_exit(ValueError())
    assert (len(group.sent), process.rounds.endings) == (1, ["leave"])


def test_only_the_first_process_hands_in_steps(team):
    for each in team:
        each.signal.arrive()
        each.transport.leaving.begin_exit(ValueError())
    assert [each.rounds.endings for each in team] == [["leave"], []]


def test_nothing_is_handed_in_after_an_interrupted_exchange(process):
    process.join()
    process.rounds.on_exchange = Mock(side_effect=Preempted)
    process.signal.arrive()
    with pytest.raises(Preempted), process.loop:
        process.step()
    assert (process.rounds.endings, process.count_lines("unsent steps are lost")) == ([], 1)
    assert process.script.was_interrupted


@pytest.mark.parametrize("is_over", [False, True])
def test_loaded_weights_are_not_handed_in(process, is_over):
    process.join().step(ends_run=is_over)
    process.model.load_state_dict({"bias": torch.ones(1)}, strict=False)
    process.signal.arrive()
    process.transport.leaving.begin_exit(ValueError())
    assert not process.rounds.endings
    assert process.count_lines("can't hand in") == (not is_over)


@pytest.mark.parametrize(
    ("kind", "is_connected", "files"), [(RunError, True, 0), (RunError, False, 1), (OtherRun, True, 1)]
)
def test_the_model_is_saved_if_no_server_has_its_run(process, tmp_path, monkeypatch, kind, is_connected, files):
    monkeypatch.chdir(tmp_path)
    process.join()
    process.rounds.on_exchange = Mock(side_effect=kind("trouble"))
    process.link.is_connected = is_connected
    with pytest.raises(RunError, match="trouble"):
        process.step(version=1)
    assert len(list(tmp_path.iterdir())) == files


# Loads, and the end.


@pytest.mark.parametrize("changed", ["weight", "bias"])
def test_a_load_is_refused_if_it_changes_a_trained_or_a_frozen_parameter(process, changed):
    process.model.bias.requires_grad_(False)
    process.model.register_buffer("count", torch.zeros(1))
    use_two_optimizers(process).join()
    state = {name: each.clone() for name, each in process.model.state_dict().items()}
    process.model.load_state_dict(state)
    process.step()
    state["weight"] += 0.5  # as in the step
    state[changed] += 1
    process.model.load_state_dict(state)
    with pytest.raises(QuorateError, match="loaded after step 1"):
        process.step() if changed == "weight" else process.leave()


@pytest.mark.parametrize("is_faulty", [False, True])
def test_a_write_after_the_last_step_outlasts_the_last_model_unless_it_is_a_fault(process, is_faulty):
    async def finish(clock, ending):
        process.rounds.set_common([7, 7, 7])
        process.rounds.parts.write(process.rounds.common)
        process.rounds.reloads += is_faulty
        process.rounds.is_over = True

    process.join(aggregator="median").step()
    process.step()
    torch.nn.init.constant_(process.model.bias, 3)
    process.rounds.finish = finish
    process.leave()
    assert process.read_weights() == [7, 7, 7 if is_faulty else 3]


@pytest.mark.parametrize("settings", [{}, {"steps": 9}, {"codec": "identity"}, {"accept": ["rounded writes"]}])
def test_a_constraint_needs_the_runs_length_if_changes_are_compressed(process, settings):
    process.join(**{"steps": None} | settings).step()
    process.model.bias.data.clamp_(max=0.1)
    with refuses("writes to `bias`", when=not settings):
        process.step()


@pytest.mark.parametrize("accept", [[], ["own parameters"]])
def test_a_robust_run_refuses_changes_of_untrained_parameters(process, accept):
    process.model.bias.requires_grad_(False)
    process.join(aggregator="median", accept=accept).step()
    process.model.bias.data += 1
    with refuses("no optimizer of the loop trains", when=not accept):
        process.step()


def test_a_worker_has_its_own_model_from_its_first_step_until_it_leaves(process):
    has_own_model = process.join().transport.common.has_own_model
    process.rounds.set_common([0.5, 0.5, 0.5])
    assert not has_own_model()
    process.step()
    for bias, differs in [(math.nextafter(0.5, 1), False), (0.5 + 1e-12, True)]:
        process.rounds.common[PARAMETERS][2] = bias
        assert has_own_model() == differs
    process.rounds.ends_with_worker = False
    process.leave()
    assert process.count_lines("has left at step 1 of 1000") == 1
    assert not has_own_model()


def test_a_save_before_the_last_average_gets_a_warning(process):
    process.join().step(skipped=4)
    process.model.state_dict()
    with warns("last save came before the last average.*`steps=1`"):
        process.leave()


@pytest.mark.parametrize("validates", [False, True])
def test_an_endless_loop_is_left_two_steps_after_the_end_with_the_last_model(process, validates):
    process.join().step(ends_run=True)
    process.rounds.set_common([1, 2, 3])
    process.model.train(not validates)
    with warns("after 3 steps of its own", when=validates), process.loop:
        for _ in range(9):
            process.model.bias.data.zero_()
            process.step()
    assert process.count_lines("after 3 steps of its own") == (not validates)
    assert (process.read_weights(), len(process.rounds.updates)) == ([1, 2, 3], 1)
    assert process.rounds.endings == [("finish", 0)]


@pytest.mark.parametrize("has_clock", [False, True])
def test_a_framework_is_never_interrupted(process, has_clock):
    process.join(steps=1).loop._adapt_to_framework()
    if has_clock:
        process.loop._step.begin_clock()
    for _ in range(5):
        process.step(ends_run=True)
    assert (process.read_weights(), process.rounds.endings) == ([0, 0, 0], [])


@pytest.mark.parametrize(("skipped", "interrupts"), [(1, True), (0, True), (1, False)])
def test_a_worker_that_has_skipped_steps_ends_the_run_at_the_end_of_its_schedule(process, skipped, interrupts):
    scheduler = LambdaLR(process.optimizers[0], lambda step: 1 - 2 * step)
    process.join(scheduler=scheduler).transport.leaving.interrupts = interrupts
    process.step(skipped)
    scheduler.step()
    process.step()
    assert process.loop.is_over == bool(skipped and interrupts)


def test_a_scheduler_stands_still_after_the_end(process):
    scheduler = LambdaLR(process.optimizers[0], lambda step: 1 - step)
    process.join(scheduler=scheduler).step(ends_run=True)
    scheduler.step()
    process.step()
    assert scheduler.last_epoch == 0


@pytest.mark.parametrize("calls_next", [False, True])
def test_a_pass_that_is_cut_short_gets_one_warning(process, calls_next):
    process.join().step(skipped=999, ends_run=True)
    assert not process.transport.leaving.has_ended_loop(StopIteration)
    batches = iter(DataLoader(range(20)))
    with warns("left at `next" if calls_next else "1 passes over the training data were cut"), process.loop:
        for _ in batches:
            process.link.time += 1
            process.step()
        assert not process.transport.leaving.has_ended_loop(ValueError)
        if calls_next:
            next(batches)


def test_the_last_write_of_an_optimizers_wrapper_is_undone(process):
    use_two_optimizers(process).join().script.layers[1].insert(0, Mock())
    process.step(ends_run=True)
    process.leave()
    assert process.read_weights() == [0, 0, 0]


def test_a_script_without_a_loader_is_left_four_steps_after_it_should_hurry(process):
    process.join().step(skipped=999, ends_run=True)
    process.script.is_enclosed = False
    for _ in range(5 + 4):  # the first five are timed
        process.link.time += 1
        process.step()
    with pytest.raises(RunEnded, match="after 10 steps of its own"):
        process.step()


def test_a_worker_that_has_left_at_the_end_of_its_schedule_makes_no_further_step(process):
    scheduler = LambdaLR(process.optimizers[0], lambda step: 1 - 2 * step)
    process.rounds.ends_with_worker = False
    process.join(scheduler=scheduler).step(skipped=1)
    scheduler.step()
    with warns("loop is left"), pytest.raises(RunEnded):
        process.step()


def test_after_the_end_a_script_may_load_weights(process):
    process.join().step(ends_run=True)
    assert not process.transport.common.has_own_model()
    process.model.load_state_dict({"bias": torch.ones(1)}, strict=False)
    process.step()
    process.model.load_state_dict({"bias": torch.ones(1)}, strict=False)
    process.leave()
    assert process.model.bias == 1
