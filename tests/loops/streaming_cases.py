"""Cases of `test_distributed.py`, on three ranks: loops with `streaming_sgd`, and with `auto` on a slow link."""

from __future__ import annotations

import copy
import io
import itertools
import warnings
from contextlib import contextmanager, redirect_stderr
from dataclasses import replace
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import _functional_collectives as funcol
from torch.nn.parallel import DistributedDataParallel

import quorate
from quorate.core.errors import QuorateError
from quorate.exchange.encoding import cpu_kernels
from quorate.programs.auto_choice import choice
from tests.integrations.launch import accept_own_models, flatten, run_cases
from tests.loops.federation import machines, scripts
from tests.loops.guest_program import OUTER, assert_same, average, create, save, train, train_diloco_by_hand
from tests.programs.plain_streaming import keep_largest_signs, round_to_4_bits, train_plainly, train_with_owners

STREAMING = {"name": "streaming_sgd", "fragments": 3, "overlap": 2}


def join():
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    return dist.get_rank()


def assert_replicated(model):
    torch.testing.assert_close(model.state_dict(), save(model, of_rank_zero=True)[0], rtol=0, atol=0)


def make_wide(dtype=torch.float32):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 1030), nn.Tanh(), nn.Linear(1030, 1030), nn.Linear(1030, 3)).to(dtype)


def take_step(model, optimizer, rank, step, shift=0.0):
    generator = torch.Generator().manual_seed(100 * step + rank)
    x = torch.randn(8, 6, generator=generator, dtype=next(model.parameters()).dtype)
    noise = torch.randn(8, 3, generator=generator)
    optimizer.zero_grad()
    (model(x) - x[:, :3] - noise - shift).square().mean().backward()
    optimizer.step()


def train_wide(dtype, codec):
    model = make_wide(dtype)
    optimizer = torch.optim.SGD(model.parameters(), 1e-3, momentum=0.5)
    with quorate.distributed(model, optimizer, STREAMING, codec=codec):
        for step in range(7):
            take_step(model, optimizer, dist.get_rank(), step)
    assert_replicated(model)
    return nn.utils.parameters_to_vector(model.parameters())


def case_a_loop_equals_plain_pytorch(folder):
    join()
    for codec, compress in ((None, torch.clone), ("int4", round_to_4_bits)):
        models = [make_wide(torch.float64) for _ in range(3)]
        optimizers = [torch.optim.SGD(each.parameters(), 1e-3, momentum=0.5) for each in models]

        def step_of(rank, step, models=models, optimizers=optimizers):
            take_step(models[rank], optimizers[rank], rank, step)

        expected = train_plainly(models, step_of, 7, 3, 2, compress)
        torch.testing.assert_close(train_wide(torch.float64, codec), expected, rtol=0, atol=1e-12)


def case_lookahead_equals_longer_steps_and_a_shorter_average(folder):
    rank = join()
    models = [make_wide(torch.float64) for _ in range(3)]
    optimizers = [torch.optim.AdamW(each.parameters(), 1.4e-3, weight_decay=0.5) for each in models]
    expected = train_plainly(
        models, lambda at, step: take_step(models[at], optimizers[at], at, step), 7, 3, 1, outer_lr=1 / 1.4
    )
    model = make_wide(torch.float64)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3, weight_decay=0.5)
    with quorate.distributed(model, optimizer, "streaming_sgd", fragments=3, lookahead=1):
        for step in range(7):
            take_step(model, optimizer, rank, step)
    torch.testing.assert_close(nn.utils.parameters_to_vector(model.parameters()), expected, rtol=0, atol=1e-9)


def case_owners_and_an_adaptive_rate_equal_plain_pytorch(folder):
    compare_owners_with_plain_pytorch(partial(torch.optim.Adam, lr=0.05))
    compare_owners_with_plain_pytorch(partial(torch.optim.SGD, lr=0.01, momentum=0.9))
    if hasattr(torch.optim, "Muon"):
        compare_owners_with_plain_pytorch(partial(torch.optim.Muon, lr=0.05, weight_decay=0.0), bias=False, power=0.5)


def compare_owners_with_plain_pytorch(make_optimizer, bias=True, power=0.7):
    rank = join()
    torch.manual_seed(0)
    models = [copy.deepcopy(each) for each in [nn.Linear(6, 3, bias).double()] * 4]
    optimizers = [make_optimizer(each.parameters()) for each in models]
    settings = {"fragments": 2, "interval": 2, "overlap": 2, "lookahead": 1, "scatter": True, "adaptive_rate": True}
    with quorate.distributed(models[3], optimizers[3], "streaming_sgd", codec="sparse_sign", **settings):
        for step in range(20):
            take_step(models[3], optimizers[3], rank, step)

    def take(rank, step):
        take_step(models[rank], optimizers[rank], rank, step)

    expected, _ = train_with_owners(models[:3], optimizers[:3], take, 20, 2, 2, 1, keep_largest_signs, True, power)
    torch.testing.assert_close(nn.utils.parameters_to_vector(models[3].parameters()), expected)


def case_a_slow_parameter_beside_fast_ones_keeps_its_change(folder):
    join()
    with warnings.catch_warnings(action="ignore"):  # of equal gradients
        assert scripts.move_at_two_rates(lambda _: None) == pytest.approx((20, 0.002), rel=0.02)


def case_diloco_may_finish_its_rounds_as_a_server_does(folder):
    rank = join()
    settings = {"period": 2, "overlap": 3, "fragments": 3}
    for steps in (12, 13):
        model, optimizer = scripts.create_plain()
        with quorate.distributed(model, optimizer, "diloco", merge="keep_progress", finish_rounds=True, **settings):
            for step in range(steps):
                machines.take_step(model, optimizer, machines.make_batch(rank, step))
            for each in model.parameters():
                each.data += 1
        expected = 1 + scripts.train_by_hand(3, steps, outer={"lr": 0.7, "momentum": 0.9, "nesterov": True}, **settings)
        torch.testing.assert_close(scripts.flatten(model.state_dict()), expected, rtol=0, atol=1e-10)


def case_lookahead_refuses_a_single_write_unless_an_average_follows(folder):
    def run(write, synchronises):
        model, optimizer = create()
        with quorate.distributed(model, optimizer, "streaming_sgd", fragments=3, lookahead=1) as loop:
            train(model, optimizer, range(2))
            write(next(model.parameters()))
            if synchronises:
                loop.synchronize()
            train(model, optimizer, [step % 2 for step in range(10)])

    join()
    writes = (nn.init.zeros_, lambda each: each.data[1, 1].zero_(), lambda each: each.detach().copy_(each.data.flip(0)))
    for write in writes:
        run(write, synchronises=True)
        with pytest.raises(QuorateError, match="changed once outside the optimizer, after step 2"):
            run(write, synchronises=False)


def case_lookahead_keeps_writes_at_the_start_and_after_a_synchronisation(folder):
    join()
    for synchronises, steps in itertools.product((False, True), (0, 5)):
        model, optimizer = create()
        weight = next(model.parameters())
        context = partial(quorate.distributed, model, optimizer, "streaming_sgd", lookahead=1, codec="int2")
        with warnings.catch_warnings(action="error"), context() as loop:
            train(model, optimizer, range(3))
            with loop.checkpoint():  # which is no write
                pass
        with context() as loop:
            if synchronises:
                train(model, optimizer, range(2))
                loop.synchronize()
            weight.data.zero_()
            optimizer.param_groups[0]["lr"] = 0.0
            train(model, optimizer, range(steps))
        assert not weight.any()


def case_an_older_checkpoint_replaces_no_newer_one(folder):
    rank = join()
    for stale_rank in (0, 1):
        model, optimizer = create()
        with quorate.distributed(model, optimizer, STREAMING):
            train(model, optimizer, range(2))
            older = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
            train(model, optimizer, range(3))
        if rank == stale_rank:
            model.load_state_dict(older[0])
            optimizer.load_state_dict(older[1])
        before = copy.deepcopy(model)
        with pytest.raises(QuorateError, match="has an older one"), quorate.distributed(model, optimizer, STREAMING):
            pass
        assert_same(model, before)


def case_an_empty_rank_0_does_not_replace_a_trained_model(folder):
    rank = join()
    for program in (STREAMING, "synchronous_sgd"):
        model, optimizer = create()
        with quorate.distributed(model, optimizer, program):
            train(model, optimizer, range(3))
        if rank == 0:
            model, optimizer = create()
        before = copy.deepcopy(model)
        with pytest.raises(QuorateError, match="rank 0 has none"), quorate.distributed(model, optimizer, program):
            pass
        assert_same(model, before)


def case_a_checkpoint_that_a_rank_lacks_is_refused_unless_only_its_weights_are_loaded(folder):
    rank = join()
    for program in (STREAMING, "synchronous_sgd"):
        trained, optimizer = create()
        with quorate.distributed(trained, optimizer, program):
            train(trained, optimizer, range(3))
        states = save(trained, optimizer)
        model, optimizer = create()
        if rank != 1:
            model.load_state_dict(states[0])
        with quorate.distributed(model, optimizer, program):
            assert_same(model, trained)
        model, optimizer = create()
        model.load_state_dict(states[0])  # as DDP's constructor would
        if rank != 1:
            optimizer.load_state_dict(states[1])
        with pytest.raises(QuorateError, match=r"checkpoint.*rank 1 has none"):
            quorate.start(model, optimizer, program)


class SlicedMomentum(torch.optim.Optimizer):
    """SGD with momentum, of which each rank computes and keeps every third entry."""

    def __init__(self, parameters, add_up):
        super().__init__(parameters, {"lr": 0.1})
        self.add_up = add_up

    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            momentum = self.state[weight].setdefault("momentum", torch.zeros_like(weight))
            own = slice(dist.get_rank(), None, 3)
            momentum[own] = 0.9 * momentum[own] + weight.grad[own]
            weight.sub_(self.add_up(momentum), alpha=self.param_groups[0]["lr"])


def case_an_optimizer_that_communicates_gets_equal_gradients_or_is_refused(folder):
    join()
    for add_up in (lambda each: funcol.all_reduce(each, "sum", dist.group.WORLD), lambda each: 3 * average(each)):
        model, _ = create()
        optimizer = SlicedMomentum(model.parameters(), add_up)
        for program in ("auto", STREAMING):
            with pytest.raises(QuorateError, match="`SlicedMomentum` communicates"):
                quorate.start(model, optimizer, program)
    for steps in (range(2), range(2, 4)):  # the second loop finds a state
        with quorate.distributed(model, optimizer):
            train(model, optimizer, steps)
    expected, _ = create()
    train(DistributedDataParallel(expected), torch.optim.SGD(expected.parameters(), 0.1, momentum=0.9), range(4))
    assert_same(model, expected, exact=False)


def case_workers_with_and_without_kernels_get_the_same_bits(folder):
    rank = join()
    found = []
    for has_kernels in (False, rank > 0):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(cpu_kernels, "_loops", None)
            if not has_kernels:
                patch.setattr(cpu_kernels, "load", lambda: None)
            found.append(train_wide(torch.float32, "int2"))
            assert cpu_kernels.usable(found[-1]) == (has_kernels and cpu_kernels.is_installed())
    assert torch.equal(*found)


def case_checkpoints_and_validation_change_nothing_and_resume_exactly(folder):
    join()
    expected, optimizer = create(norm=True)
    with quorate.distributed(expected, optimizer, STREAMING, codec="int4"):
        train(expected, optimizer, range(10))
    model, optimizer = create(norm=True)
    with quorate.distributed(model, optimizer, STREAMING, codec="int4") as loop:
        train(model, optimizer, range(4))
        saved = save(model, optimizer)
        with loop.common():
            common = flatten(model)
        with loop.checkpoint():
            assert torch.equal(flatten(model), common)
            assert not optimizer.state_dict()["param_groups"][0]["quorate"]["tensors"]  # as large as one machine's
        train(model, optimizer, range(4, 10))
    assert_same(model, expected)
    model, optimizer = create(norm=True, seed=1)
    model.load_state_dict(saved[0])
    optimizer.load_state_dict(saved[1])
    with quorate.distributed(model, optimizer, STREAMING, codec="int4"):
        train(model, optimizer, range(4, 10))
    assert_same(model, expected)


def case_one_process_validates_and_saves_the_common_model_without_communication(folder):
    rank = join()
    programs = [STREAMING, {"name": "diloco", "period": 3}, {"name": "local_sgd", "period": 3, "overlap": 2}]
    for program in [*programs, "synchronous_sgd"]:
        expected, optimizer = create(norm=True)
        with quorate.distributed(expected, optimizer, program):
            train(expected, optimizer, range(10))
        model, optimizer = create(norm=True)
        with warnings.catch_warnings(action="error"), quorate.distributed(model, optimizer, program) as loop:
            train(model, optimizer, range(7))
            calls = loop._node.progress[1]
            if rank == 0:
                with loop.common():
                    save(model, optimizer)
            assert loop._node.progress[1] == calls
            with loop.common():
                shown = copy.deepcopy(model)
                saved = save(model, optimizer, of_rank_zero=True)
            train(model, optimizer, range(7, 10))
        assert_same(model, expected)
        assert torch.equal(flatten(shown), flatten(load_into(create(norm=True)[0], saved[0])))
        model, optimizer = create(norm=True, seed=1)
        load_into(model, saved[0])
        optimizer.load_state_dict(saved[1])
        with warnings.catch_warnings(action="error"), quorate.distributed(model, optimizer, program) as loop:
            assert loop.steps == 7 or program == "synchronous_sgd"  # which saves no state
            assert torch.equal(flatten(model), flatten(shown))
            train(model, optimizer, range(7, 10))
        assert_replicated(model)


def load_into(model, state):
    model.load_state_dict(state)
    return model


def case_the_common_model_is_that_of_the_last_round_and_resumes_with_its_outer_momentum(folder):
    join()
    settings = {"name": "diloco", "period": 3, "outer_optimizer": OUTER}

    def create_without_state():
        model, _ = create()
        return model, torch.optim.SGD(model.parameters(), 0.1)

    model, optimizer = create_without_state()
    with quorate.distributed(model, optimizer, settings) as loop:
        train(model, optimizer, range(7))
        with loop.common():
            saved = save(model, optimizer, of_rank_zero=True)
    expected, optimizer = create_without_state()
    train_diloco_by_hand(expected, optimizer, 6, 3)
    assert_same(load_into(model, saved[0]), expected, exact=False)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    optimizer.load_state_dict(saved[1])
    with quorate.distributed(model, optimizer, settings):
        train(model, optimizer, range(7, 9))
    expected, optimizer = create_without_state()
    optimizer.register_step_pre_hook(lambda *_: optimizer.zero_grad() if next(steps) == 6 else None)  # it is lost
    steps = itertools.count()
    train_diloco_by_hand(expected, optimizer, 9, 3)
    assert_same(model, expected, exact=False)


def case_weights_that_all_have_loaded_are_the_common_model(folder):
    join()
    loaded, _ = create(seed=1)
    model, optimizer = create()
    with quorate.distributed(model, optimizer, STREAMING) as loop:
        train(model, optimizer, range(4))
        model.load_state_dict(loaded.state_dict())
        with loop.common():
            assert_same(model, loaded)
            saved = save(model, optimizer, of_rank_zero=True)
    model, optimizer = create()
    load_into(model, saved[0])
    optimizer.load_state_dict(saved[1])
    optimizer.param_groups[0]["lr"] = 0.0
    with quorate.distributed(model, optimizer, STREAMING):
        train(model, optimizer, range(4))
    assert_same(model, loaded)


def case_a_program_without_a_copy_has_a_common_model_right_after_an_average(folder):
    join()
    model, optimizer = create()
    with quorate.distributed(model, optimizer, "local_sgd", period=3) as loop:
        train(model, optimizer, range(3))
        with warnings.catch_warnings(action="error"), loop.common():
            assert_replicated(model)


def case_auto_resumes_from_its_common_model(folder):
    rank = join()
    model, optimizer = create()
    checkpoints = []
    with on_slow_link(), quorate.distributed(model, optimizer, "auto") as loop:
        for step in range(40):
            with warnings.catch_warnings(action="error"), loop.common():
                assert torch.allclose(flatten(model), average(flatten(model)), rtol=0, atol=1e-6)
                if step in (0, 2, 3, 20, 36):
                    checkpoints.append((step, save(model, optimizer, of_rank_zero=True)))
            take_step(model, optimizer, rank, step)
    for first, saved in checkpoints:
        model, optimizer = create(seed=1)
        load_into(model, saved[0])
        optimizer.load_state_dict(saved[1])
        with on_slow_link(), warnings.catch_warnings(action="error"), quorate.distributed(model, optimizer, "auto"):
            for step in range(first, 40):
                take_step(model, optimizer, rank, step)
        assert_replicated(model)


def case_a_with_for_each_epoch_equals_synchronize(folder):
    join()
    expected, optimizer = create()
    with quorate.distributed(expected, optimizer, STREAMING, codec="int4") as loop:
        train(expected, optimizer, range(4))
        loop.synchronize()
        assert_replicated(expected)
        train(expected, optimizer, range(4, 9))
    model, optimizer = create()
    for steps in (range(4), range(4, 9)):
        with quorate.distributed(model, optimizer, STREAMING, codec="int4"):
            train(model, optimizer, steps)
    assert_same(model, expected)


def case_loaded_weights_are_the_new_start(folder):
    join()
    model, optimizer = create()
    loaded, _ = create(seed=1)
    with quorate.distributed(model, optimizer, STREAMING):
        train(model, optimizer, range(4))
        model.load_state_dict(loaded.state_dict())
        optimizer.param_groups[0]["lr"] = 0.0
        train(model, optimizer, range(4, 9))
    assert_same(model, loaded)


def case_bfloat16_weights_stay_as_they_are_at_learning_rate_zero(folder):
    join()
    model = create()[0].bfloat16()
    expected = copy.deepcopy(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    with quorate.distributed(model, optimizer, STREAMING, codec="int4"):
        train(model, optimizer, range(5))
    assert_same(model, expected)


def case_workers_with_unequal_inputs_end_with_one_model(folder):
    rank = join()
    model, optimizer = create()
    wrapper = DistributedDataParallel(model)
    with quorate.distributed(wrapper, optimizer, STREAMING, codec="int4"), wrapper.join():
        train(wrapper, optimizer, range(4 + 2 * rank))
    assert_replicated(model)


@contextmanager
def on_slow_link(size=None):
    """Make `auto` measure a link that carries a small model in two seconds, and steps of 0.1 s; yield its output."""

    async def measure_links(node, training, timings):
        return replace(timings, latency=0.01, rate=2 * (size or training.layout.numel))

    async def measure_speeds(chooser):
        return choice.Timings((chooser.total / 0.3,) * 3, 0.3)

    async def skip_trials(*_):
        pass

    with pytest.MonkeyPatch.context() as patch, redirect_stderr(io.StringIO()) as output:
        patch.setattr(choice, "measure_links", measure_links)
        patch.setattr(choice, "_COSTLY_CHECK", float("inf"))  # the link is scaled to a tiny model, but a check is not
        patch.setattr(choice.Chooser, "_measure_loop_speeds", measure_speeds)
        patch.setattr(choice.Forecaster, "time_exchanges", skip_trials)
        yield output


def train_by_auto(shift):
    """Return rank 0's output, and the learning rates in the steps."""
    rank = join()
    model, optimizer = create()
    rates = []
    with on_slow_link() as output, quorate.distributed(model, optimizer, "auto"):
        optimizer.register_step_pre_hook(lambda *_: rates.append(optimizer.param_groups[0]["lr"]))
        for step in range(60):
            take_step(model, optimizer, rank, step, shift * (rank - 1))
            assert (optimizer.param_groups[0]["lr"], optimizer.param_groups[0]["weight_decay"]) == (0.01, 0.01)
    assert_replicated(model)
    texts = [output.getvalue()]
    dist.broadcast_object_list(texts)
    return texts[0].splitlines(), rates


def case_auto_streams_from_the_first_step_and_claims_no_gain(folder):
    lines, rates = train_by_auto(shift=0.0)
    assert lines[0].startswith("step 4: 3 workers train on different batches, and exchange compressed"), lines
    assert lines[1].startswith("step 4: streaming_sgd, "), lines
    assert "lookahead 1, adaptive rate" in lines[1]
    assert "times yours" in lines[-1]
    assert lines[-1].startswith("steps 4 to 60: "), lines
    assert not any("as fast" in line for line in lines)
    assert rates[:3] == [0.01] * 3
    assert 0.01 < rates[3] < rates[-1] < 0.01 * 3**0.7 * 5 / 3


def case_auto_raises_the_rate_of_muon_but_not_its_decay(folder):
    if not hasattr(torch.optim, "Muon"):
        return
    rank = join()
    model = nn.Sequential(nn.Linear(6, 64, bias=False), nn.Linear(64, 3, bias=False))
    optimizer = torch.optim.Muon(model.parameters(), 0.01, weight_decay=0.1)
    seen = []
    with on_slow_link() as output, quorate.distributed(model, optimizer, "auto"):
        optimizer.register_step_pre_hook(lambda *_: seen.append(dict(optimizer.param_groups[0])))
        for step in range(30):
            take_step(model, optimizer, rank, step)
    assert rank or "lookahead 0.5, adaptive rate" in output.getvalue()
    assert 0.013 < seen[-1]["lr"] <= 0.01 * 3**0.5 * (1 + 0.5 / 1.5)
    assert seen[-1]["lr"] * seen[-1]["weight_decay"] <= 0.01 * 0.1 * (1 + 0.5 / 1.5) + 1e-12


def case_a_small_optimizer_streams_beside_a_large_one(folder):
    rank = join()
    model = nn.Sequential(nn.Linear(6, 300), nn.Linear(300, 3))
    *large, small = model.parameters()
    optimizers = [torch.optim.AdamW([small], 0.01), torch.optim.AdamW(large, 0.01)]
    with on_slow_link(3000) as output, quorate.distributed(model, optimizers, "auto"):
        for step in range(6):
            take_step(model, optimizers[0], rank, step)
            optimizers[1].step()
    for number in (1, 2):
        assert rank or f"optimizer {number}, step 4: streaming_sgd" in output.getvalue(), output.getvalue()


def case_no_rounding_error_moves_the_model_after_a_synchronisation(folder):
    rank = join()
    model = nn.Linear(6, 3)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with quorate.distributed(model, optimizer, "streaming_sgd", fragments=2, scatter=True, codec="int2") as loop:
        for step in range(12):
            take_step(model, optimizer, rank, step)
            if step == 5:
                loop.synchronize()
                expected = flatten(model)
                optimizer.param_groups[0]["lr"] = 0.0
    assert torch.equal(flatten(model), expected)


class OwnRate(torch.optim.Optimizer):
    """Has no learning rate, like the default Adafactor of transformers."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": None})

    @torch.no_grad()
    def step(self):
        for each in self.param_groups[0]["params"]:
            each.sub_(each.grad, alpha=0.01)


def case_an_optimizer_without_a_rate_streams(folder):
    rank = join()
    torch.manual_seed(0)
    models = [copy.deepcopy(each) for each in [nn.Linear(6, 3)] * 2]
    optimizers = [OwnRate(models[0].parameters()), torch.optim.SGD(models[1].parameters(), 0.01)]
    for model, optimizer in zip(models, optimizers, strict=True):
        with quorate.distributed(model, optimizer, STREAMING):
            for step in range(7):
                take_step(model, optimizer, rank, step)
    torch.testing.assert_close(models[0].state_dict(), models[1].state_dict())


def case_auto_ends_local_steps_on_skewed_data(folder):
    lines, rates = train_by_auto(shift=10.0)
    assert any("synchronous_sgd" in line and "data differ" in line for line in lines), lines
    assert rates[-1] == 0.01


def case_the_reported_waiting_includes_averages_for_validation(folder):
    join()
    model, optimizer = create()
    with on_slow_link(), quorate.distributed(model, optimizer, "auto") as loop:
        train(model, optimizer, range(4))
        training = loop._loops[0].training
        before = training.program_seconds
        with loop.averaged():
            within = training.program_seconds
        assert before < within == training.program_seconds


def case_parameters_that_share_memory_are_refused(folder):
    join()
    model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3))
    model[1].weight.data = model[0].weight.data
    context = quorate.distributed(model, torch.optim.SGD(model.parameters(), 0.1), STREAMING)
    with pytest.raises(QuorateError, match="share their memory"), context:
        pass


if __name__ == "__main__":
    accept_own_models()
    run_cases(globals())
