from __future__ import annotations

import inspect

import pytest
import torch
from torch import nn

import quorate
from quorate.core.errors import QuorateError
from quorate.loops.federation.worker.loop import FederatedLoop
from tests.integrations.launch import in_tiers, require_cases_pass
from tests.loops.federation import machines
from tests.loops.federation.machines import create, make_batch, require_same, take_step
from tests.loops.federation.scripts import move_at_two_rates, train

EXACT = {"period": 4, "overlap": 0, "codec": "identity", "workers": 2}


@pytest.mark.processes
@pytest.mark.parametrize(
    "module",
    [
        "loop_cases",
        "framework_cases",
        *(pytest.param(each, marks=pytest.mark.slow) for each in ("fleet_cases", "spot_cases", "node_cases")),
    ],
)
def test_scripts_train_as_workers_of_a_federation(tmp_path, module):
    require_cases_pass(module, tmp_path, package="loops.federation", ranks=1)


@pytest.mark.slow
@pytest.mark.processes
@in_tiers("ci", "release")
def test_each_process_of_a_sharded_node_keeps_and_encodes_its_shard(tmp_path, tiers):
    require_cases_pass("sharded_cases", tmp_path, package="loops.federation", ranks=1, tiers=tiers)


@pytest.mark.slow
@pytest.mark.processes
@in_tiers("quick", "rest")
def test_real_processes_survive_failures(tmp_path, tiers):
    require_cases_pass("quick_cases", tmp_path, package="loops.federation", ranks=1, tiers=tiers)


def test_both_kinds_of_loop_have_one_type_with_all_members():
    public = {name for name in dir(quorate.DistributedLoop) if not name.startswith("_")} - {"divided"}  # an old name
    assert public == {name for name in dir(quorate.Loop) if not name.startswith("_")}
    for kind in (quorate.DistributedLoop, FederatedLoop):
        assert issubclass(kind, quorate.Loop)
        assert not inspect.isabstract(kind)


def test_members_work_or_are_refused_with_a_reason(world):
    def script(machine, **settings):
        model, optimizer = create()
        with quorate.distributed(model, optimizer, "auto", steps=1, **settings) as loop:
            assert (loop.is_sharded, loop.shares, loop.steps, loop.is_over) == (False, [1], 0, False)
            loop.exchange()
            for call in (loop.synchronize, loop.state_dict, lambda: loop.average_copy(model)):
                with pytest.raises(QuorateError, match="don't wait for each other"):
                    call()
            with pytest.raises(QuorateError, match="each of this worker's 1 processes"):
                loop.set_batch_sizes([4, 4])
            take_step(model, optimizer, make_batch(0, 0))
            return loop.steps, loop.is_over

    world.start(script, 0)
    assert world.run() == [(1, True)]


@pytest.mark.integration
def test_averaged_shows_the_last_rounds_model_and_changes_nothing(world):
    def script(machine, **settings):
        model, optimizer = create()
        with quorate.distributed(model, optimizer, "diloco", **EXACT, **settings) as loop:
            for step in range(10):
                take_step(model, optimizer, make_batch(machine.number, step))
                if step == 5:
                    with loop.checkpoint():
                        shown = {name: each.clone() for name, each in model.state_dict().items()}
                        with pytest.raises(QuorateError, match="would be undone"):
                            optimizer.step()
        return shown, model.state_dict()

    for number in range(2):
        world.start(script, number)
    shown, last = zip(*world.run(), strict=True)
    require_same(shown, machines.train_by_hand(2, 4, 4))
    require_same(last, machines.train_by_hand(2, 10, 4))


@pytest.mark.slow
@pytest.mark.parametrize(("program", "settings"), [("auto", {}), ("diloco", {"period": 5})])
def test_slow_and_late_workers_have_the_rate_of_the_runs_step_and_end_with_it(world, program, settings):
    def script(machine, seconds, **own):
        model, optimizer = create()
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 100)
        world.schedulers.append(schedule)
        rates = {}
        with quorate.distributed(model, optimizer, program, steps=40, **settings, **own) as loop:
            for step in range(40):
                machine.sleep(seconds)
                before = loop.steps
                take_step(model, optimizer, make_batch(machine.number, step))
                if before < 40:
                    rates[before] = optimizer.param_groups[0]["lr"]
                schedule.step()
        return model.state_dict(), rates

    for number, (at, seconds) in enumerate([(0, 0.1), (0, 0.33), (2, 0.1)]):
        world.start(script, number, at=at, seconds=seconds)
    states, rates = zip(*world.run(), strict=True)
    require_same(states)
    assert len(rates[0]) == 40
    assert len(rates[1]) < 15
    assert min(rates[2]) >= 15
    for own in (rates[0], rates[2], dict(list(rates[1].items())[2:])):
        assert own == pytest.approx({step: 0.01 * (1 - step / 100) for step in own})


@pytest.mark.integration
def test_a_second_optimizer_gets_the_same_factor_and_keeps_the_last_model(world):
    def script(machine, **settings):
        model = nn.Linear(1, 1, dtype=torch.float64)
        optimizers = [torch.optim.SGD([nn.init.zeros_(each)], 1.0) for each in model.parameters()]
        own = {"steps": 10, "fragments": 2, "lookahead": 1, "codec": "identity", "workers": 2}
        with quorate.distributed(model, optimizers, "streaming_sgd", **own, **settings):
            for _ in range(10):
                machine.sleep(0.1)
                for parameter, optimizer in zip(model.parameters(), optimizers, strict=True):
                    parameter.grad = torch.full_like(parameter, -1.0 - 2 * machine.number)
                    optimizer.step()
        return model.weight.item(), model.bias.item()

    for number in range(2):
        world.start(script, number)
    first, second = world.run()
    assert first == second == pytest.approx((20, 20))


def test_loaded_weights_are_refused(world):
    def script(machine, **settings):
        model, optimizer = create()
        with quorate.distributed(model, optimizer, "auto", steps=100, **settings):
            take_step(model, optimizer, make_batch(0, 0))
            take_step(model, optimizer, make_batch(0, 1))
            model.load_state_dict(create()[0].state_dict())
            take_step(model, optimizer, make_batch(0, 2))

    world.start(script, 0)
    with pytest.raises(QuorateError, match="were loaded"):
        world.run()


@pytest.mark.integration
def test_one_of_two_workers_with_equal_first_batches_stops_and_the_other_goes_on(world):
    def script(machine, **settings):
        model, optimizer = create()
        batch = make_batch(0, 0)
        with quorate.distributed(model, optimizer, "auto", steps=30, workers=2, **settings):
            for _ in range(30):
                machine.sleep(0.1)
                take_step(model, optimizer, batch)

    for number in range(2):
        world.start(script, number)
    world.accepted.clear()
    world.run(raises=False)
    (error,) = (each.error for each in world.machines if each.error)
    assert 'accept=["same batches"]' in str(error)
    assert world.stored[0].is_over


def test_the_rounding_of_bfloat16_is_no_progress(world):
    def create_still():
        model, _ = create(torch.bfloat16)
        return model, torch.optim.SGD(model.parameters(), 0.0)

    def shift(packet):
        if "parameters" in packet.tensors:  # so that the common model lies between the values of bfloat16
            return packet._replace(tensors={**packet.tensors, "parameters": (packet.tensors["parameters"][0] * 1.001,)})
        return packet

    world.start(train, 0, create=create_still, period=2, codec="identity").tamper = shift
    world.run()
    initial = nn.utils.parameters_to_vector(create_still()[0].parameters()).float()
    assert torch.equal(world.stored[1]["model"]["parameters"], initial * 1.001)


@pytest.mark.integration
def test_other_buffers_get_one_workers_values(world):
    def script(machine, **settings):
        model, optimizer = create()
        model.register_buffer("table", torch.zeros(3, dtype=torch.int32))
        with quorate.distributed(model, optimizer, "streaming_sgd", steps=6, workers=2, **settings):
            model.table += 7 * machine.number
            for step in range(6):
                machine.sleep(0.1)
                take_step(model, optimizer, make_batch(machine.number, step))
        return model.table.tolist()

    for number in range(2):
        world.start(script, number)
    assert world.run() == [[7, 7, 7]] * 2


def hold_statistics(machine, value, seconds=0.1, **settings):
    """Keep the running mean at a value, and return the last model's."""
    model, optimizer = create()
    own = {"steps": 40, "period": 8, "overlap": 0} | settings
    with quorate.distributed(model, optimizer, "local_sgd", **own):
        for _ in range(40):
            machine.sleep(seconds)
            model[1].running_mean.fill_(value)
            optimizer.step()
    return float(model[1].running_mean[0])


@pytest.mark.integration
@pytest.mark.parametrize(
    ("settings", "seconds", "expected"),
    [
        ({"aggregator": "median"}, 0.1, 1),
        ({"overlap": None}, 0.21, 21),  # weights of 2, 2 and 1
        ({"overlap": None, "weighting": "equal"}, 0.21, 34.3),
    ],
)
def test_running_statistics_count_as_the_data_do(world, settings, seconds, expected):
    for number, value in enumerate((1, 1, 101)):
        world.start(hold_statistics, number, value=value, seconds=seconds if value > 1 else 0.1, workers=3, **settings)
    assert world.run() == pytest.approx([expected] * 3, rel=0.1)


def test_a_robust_run_refuses_changed_buffers(world):
    def script(machine, **settings):
        model, optimizer = create()
        model.register_buffer("table", torch.zeros(3, dtype=torch.int32))
        with quorate.distributed(model, optimizer, "local_sgd", period=1, aggregator="median", **settings):
            model.table += 1
            optimizer.step()

    world.start(script, 0)
    with pytest.raises(QuorateError, match="a buffer that is no running statistic"):
        world.run()


@pytest.mark.integration
def test_writes_after_the_loop_end_as_their_exact_mean(world):
    def script(machine, **settings):
        model, optimizer = create()
        with quorate.distributed(model, optimizer, "local_sgd", period=4, overlap=0, workers=2, **settings):
            for step in range(8):
                machine.sleep(0.1)
                take_step(model, optimizer, make_batch(machine.number, step))
            with torch.no_grad():
                model[0].weight.copy_(values * (1 + 2 * machine.number))
        return model[0].weight.detach()

    values = torch.randn_like(create()[0][0].weight)
    for number in range(2):
        world.start(script, number, codec="int2")
    torch.testing.assert_close(world.run(), [2 * values] * 2)


def test_a_script_may_put_its_own_weights_back_before_any_optimizers_step(world):
    def script(machine, **settings):
        model = nn.Linear(1, 1)
        optimizers = [torch.optim.SGD([each], 1.0) for each in model.parameters()]
        with quorate.distributed(model, optimizers, "local_sgd", steps=2, **settings) as loop:
            for _ in range(2):
                model.load_state_dict(model.state_dict())
                with loop.averaged(), pytest.raises(QuorateError, match="would be undone"):
                    optimizers[1].step()
                model(torch.ones(1)).sum().backward()
                for each in reversed(optimizers):
                    each.step()
        return loop.steps

    world.start(script, 0)
    assert world.run() == [2]


def test_a_timeout_that_is_no_number_is_refused():
    with pytest.raises(QuorateError, match="a number of seconds"), quorate.distributed(*create(), timeout="5 min"):
        pass


@pytest.mark.integration
def test_a_framework_ends_its_own_loop_and_its_further_steps_keep_the_last_model(world):
    def script(machine, **settings):
        model, optimizer = create()
        with quorate.distributed(model, optimizer, "diloco", steps=10, **EXACT, **settings) as loop:
            loop._adapt_to_framework()
            over = []
            for step in range(12):
                take_step(model, optimizer, make_batch(machine.number, step))
                over.append(loop.is_over)
        assert over == [False] * 9 + [True] * 3
        return model.state_dict()

    for number in range(2):
        world.start(script, number)
    require_same(world.run(), machines.train_by_hand(2, 10, 4))


@pytest.mark.integration
def test_a_worker_that_comes_after_the_end_gets_the_last_model_and_says_so(world):
    for number, at in enumerate((0.0, 9.0)):
        world.start(train, number, at=at, steps=10, period=4)
    require_same(world.run())
    assert "has ended already" in world.machines[1].lines[-1]
    assert world.count_steps() == {0: 10}


@pytest.mark.integration
def test_a_newcomer_ends_the_run_with_its_schedule_if_the_length_is_unknown(world):
    def script(machine, **settings):
        model, optimizer = create()
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 30)
        world.schedulers.append(schedule)
        with quorate.distributed(model, optimizer, "auto", accept=["unknown length"], **settings) as loop:
            optimizer.register_step_pre_hook(lambda *_: rates.append(optimizer.param_groups[0]["lr"]))
            for step in range(30):
                machine.sleep(0.1)
                take_step(model, optimizer, make_batch(machine.number, step))
                schedule.step()
        return loop.steps

    rates = []
    world.at(2.0, world.start(script, 0).kill)
    world.start(script, 1, at=1.0)
    assert world.run() == [31]
    assert min(rates) == 0


def test_an_error_in_the_script_sends_nothing_and_leaves_no_hook(world):
    def script(machine, **settings):
        model, optimizer = create()
        with pytest.raises(ZeroDivisionError), quorate.distributed(model, optimizer, "diloco", **settings):  # noqa: PT012
            take_step(model, optimizer, make_batch(0, 0))
            raise ZeroDivisionError
        model.load_state_dict(create()[0].state_dict())
        take_step(model, optimizer, make_batch(0, 0))
        machine.sleep(5)
        return model.state_dict()

    world.start(script, 0)
    model, optimizer = create()
    for _ in range(2):
        model.load_state_dict(create()[0].state_dict())
        take_step(model, optimizer, make_batch(0, 0))
    require_same(world.run(), model.state_dict())
    assert not world.rounds
    assert world.machines[0].connection is None


def test_an_error_within_averaged_restores_the_workers_own_model(world):
    def script(machine, **settings):
        model, optimizer = create()
        with quorate.distributed(model, optimizer, "diloco", **settings) as loop:
            take_step(model, optimizer, make_batch(0, 0))
            own = {name: each.clone() for name, each in model.state_dict().items()}
            with pytest.raises(RuntimeError, match="Missing key"), loop.averaged(), loop.checkpoint():
                model.load_state_dict({})
            require_same([own, model.state_dict()])
            take_step(model, optimizer, make_batch(0, 1))
        last = {name: each.clone() for name, each in model.state_dict().items()}
        with loop.averaged():
            require_same([last, model.state_dict()])

    world.start(script, 0)
    world.run()
    assert world.count_steps() == {0: 2}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("change", "says"),
    [
        (lambda model: model[0].requires_grad_(), "`0.weight` has become trainable"),
        (lambda model: model.register_buffer("new", torch.zeros(2, dtype=torch.int32)), "has changed its size"),
        (lambda model: model[3].load_state_dict(create()[0][3].state_dict()), "weights were loaded after step 1"),
    ],
)
def test_changes_of_the_model_are_refused_even_after_the_last_step(world, change, says):
    def script(machine, **settings):
        model, optimizer = create()
        model[0].requires_grad_(False)
        with quorate.distributed(model, optimizer, "diloco", **settings):
            take_step(model, optimizer, make_batch(0, 0))
            change(model)

    world.start(script, 0)
    with pytest.raises(QuorateError, match=says):
        world.run()


@pytest.mark.integration
@pytest.mark.parametrize("part", ["1.running_mean", "table"])
def test_a_worker_that_differs_only_in_a_buffer_begins_with_the_runs(world, part):
    def script(machine, **settings):
        model, optimizer = create()
        model.register_buffer("table", torch.zeros(8, dtype=torch.int32))
        model.get_buffer(part).fill_(3 + machine.number)
        with quorate.distributed(model, optimizer, "auto", workers=2, **settings):
            return model.get_buffer(part).tolist()

    for number in range(2):
        world.start(script, number)
    assert world.run() == [[3] * 8] * 2


@pytest.mark.integration
def test_a_slow_parameter_beside_fast_ones_keeps_its_change(world):
    for number in range(2):
        world.start(lambda machine, **settings: move_at_two_rates(machine.sleep, workers=2, **settings), number)
    assert world.run() == [pytest.approx((20, 0.002), rel=0.02)] * 2


def test_a_step_that_fails_leaves_the_scripts_rate(world):
    def script(machine, **settings):
        model, optimizer = create()
        with pytest.raises(ZeroDivisionError), quorate.distributed(model, optimizer, "auto", **settings):
            optimizer.step(lambda: 1 / 0)
        return optimizer.param_groups[0]["lr"]

    world.start(script, 0)
    assert world.run() == [0.01]
