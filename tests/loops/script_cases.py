"""Scripts in a process group of two: their rates, last files, random numbers and copies."""

from __future__ import annotations

import os
import random
import warnings
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn

import quorate
from quorate.core.errors import QuorateError, QuorateWarning
from quorate.loops.group import meetings
from tests.integrations.launch import gather, is_same_on_both, run_cases
from tests.loops import habits


def join():
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    return dist.get_rank()


@contextmanager
def expect_on_rank_zero(*texts):
    """Require exactly these warnings on rank 0, and none on the other."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("ignore")
        warnings.simplefilter("always", QuorateWarning)
        warnings.filterwarnings("ignore", ".*the same first batch")
        yield
    said = [str(each.message) for each in caught]
    assert len(said) == (0 if int(os.environ["RANK"]) else len(texts)), said
    assert all(text in each for text, each in zip(texts, said, strict=False)), said


def case_all_generators_differ_within_the_loop_and_are_equal_afterwards(folder):
    def draw():
        return torch.tensor([float(torch.rand(())), np.random.normal(), random.gauss(0, 1)])

    model, optimizer = habits.create()
    np.random.seed(1)
    random.seed(1)
    with quorate.distributed(model, optimizer):
        within = gather(draw())
    after = draw()
    assert (within[0] != within[1]).all()
    habits.create()
    np.random.seed(1)
    random.seed(1)
    assert torch.equal(within[0], draw())
    assert torch.equal(after, draw())


@pytest.mark.integration
def case_the_habits_of_scripts_end_as_in_plain_pytorch(folder):
    join()
    for habit in habits.ALL:
        plain, expected = habits.run_plainly(habit)
        for settings in ({}, {"program": "local_sgd", "period": 7}, {"program": "streaming_sgd", "fragments": 2}):
            host = habits.Host(partial(quorate.distributed, steps=habits.STEPS, accept=["own model"], **settings))
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                saved = habit(host)
            assert not any(
                "final model" in str(each.message) or "learning rate" in str(each.message) for each in caught
            )
            torch.testing.assert_close(saved, expected, rtol=0, atol=1e-12)
            assert host.metric == pytest.approx(plain.metric, abs=1e-12)
            assert host.rates == plain.rates


def case_all_follow_the_rates_of_rank_zero(folder):
    rank = join()
    streaming = {"program": "streaming_sgd", "fragments": 2, "codec": "int4"}
    ways = [{}, {"program": "local_sgd", "period": 4}, streaming, streaming | {"scatter": True}]
    for settings in [*ways, {"program": "diloco", "period": 4, "overlap": 2}]:
        model, optimizer = habits.create()
        host = habits.Host(partial(quorate.distributed, accept=["different rates"], **settings))
        with expect_on_rank_zero(), host.distribute(model, optimizer):
            for step in range(40):
                if step == (25, 5)[rank]:
                    optimizer.param_groups[1]["lr"] /= (4, 10)[rank]
                host.train(model, habits.TRAIN[rank], optimizer)
            assert settings or is_same_on_both(model)
        assert optimizer.param_groups[1]["lr"] == (0.005, 0.002)[rank]
        for step in (*range(15, 25), *range(30, 40)):
            assert host.rates[step, 0] == [0.05, 0.02 if step < 25 else 0.005], (settings, step)


def case_different_rates_stop_all_ranks(folder):
    rank = join()

    def train(**settings):
        model, optimizer = habits.create()
        with quorate.distributed(model, optimizer, **settings):
            for step in range(40):
                if rank and step == 5:
                    optimizer.param_groups[1]["lr"] /= 10
                habits.Host().train(model, habits.TRAIN[rank], optimizer)

    for settings in [{}, {"program": "local_sgd", "period": 4}]:
        with pytest.raises(QuorateError, match=r"rank 1 has the learning rate 0.002, but rank 0 has 0.02"):
            train(**settings)


def case_a_script_that_uses_its_own_model_is_stopped_or_told_what_it_lacks(folder):
    rank = join()

    def train(use, steps=(5, 6), **settings):
        model, optimizer = habits.create()
        host = habits.Host()
        with quorate.distributed(model, optimizer, "local_sgd", period=4, **settings):
            for step in range(1, 11):
                host.train(model, habits.TRAIN[rank], optimizer)
                if step in steps:
                    use(model, optimizer)

    def save_both(model, optimizer):
        model.state_dict()
        optimizer.state_dict()

    with expect_on_rank_zero():
        train(lambda model, _: habits.Host().validate(model), (4, 8))
        train(save_both, (5, 9))
    with expect_on_rank_zero("last save came before the last average"):
        train(save_both, (5, 10))
    with pytest.raises(QuorateError, match="the script validates this worker's own model"):
        train(lambda model, _: habits.Host().validate(model))
    with pytest.raises(QuorateError, match="the script saves this worker's own model"):
        train(lambda model, _: habits.save(model))
    with expect_on_rank_zero("only some processes have saved checkpoints"):
        train(lambda *both: rank or save_both(*both))
    with pytest.raises(QuorateError, match="the script validates and saves this worker's own model"):
        train(lambda model, _: habits.save(model.eval()))
    with expect_on_rank_zero("last save came before the last average, so it lacks the final model"):
        train(lambda model, _: model.state_dict(), (10,))
    with expect_on_rank_zero("last save came before the last average"):
        model, optimizer = habits.create()
        with quorate.distributed(model, optimizer, "diloco", period=4) as loop:
            for _ in range(5):
                habits.Host().train(model, habits.TRAIN[rank], optimizer)
                model.eval()
                with loop.common():
                    habits.save(model)


def case_an_exit_with_the_status_0_ends_the_loop_with_the_average(folder):
    rank = join()
    model, optimizer = habits.create()
    with suppress(SystemExit), quorate.distributed(model, optimizer, "local_sgd", period=4):
        habits.Host().train(model, habits.TRAIN[rank], optimizer)
        mean = gather(model[0].weight.detach()).mean(0)
        raise SystemExit(0)
    torch.testing.assert_close(model[0].weight, mean)


def case_the_loop_ends_with_the_average_that_the_script_has_seen_last(folder):
    rank = join()

    def train(pair, show, **settings):
        with quorate.distributed(*pair, **settings) as loop:
            for _ in range(7):
                habits.Host().train(pair[0], habits.TRAIN[rank], pair[1])
            mean = gather(pair[0][0].weight.detach()).mean(0)
            with getattr(loop, show)() if show else nullcontext():
                saved = show and habits.save(pair[0].state_dict())
        return mean, saved

    for scatter in (False, True):
        streaming = {"program": "streaming_sgd", "fragments": 2, "overlap": 2, "codec": "int2", "scatter": scatter}
        pair = habits.create()
        for show in ("averaged", ""):  # each loop continues the last one
            with expect_on_rank_zero():
                mean, saved = train(pair, show, **streaming)
            assert is_same_on_both(pair[0])
            assert torch.allclose(pair[0][0].weight, mean, rtol=0, atol=1e-12) == bool(show)
            torch.testing.assert_close(saved or pair[0].state_dict(), pair[0].state_dict(), rtol=0, atol=0)
    with expect_on_rank_zero("last save came before the last average"):
        train(habits.create(), "checkpoint", **streaming)
    with expect_on_rank_zero("last save came before the last average"):
        rounds = {"period": 3, "overlap": 2, "merge": "keep_progress", "finish_rounds": True}
        train(habits.create(), "averaged", program="diloco", **rounds)


def case_a_saved_module_is_that_of_plain_pytorch(folder):
    rank = join()
    model, optimizer = habits.create()
    model.register_buffer("count", torch.zeros(1))
    before = [vars(each) for each in habits.save(model).modules()]
    with quorate.distributed(model, optimizer, "local_sgd", period=1):
        for _ in range(2):
            for old, new in zip(before, habits.save(model).modules(), strict=True):
                assert old.keys() == vars(new).keys()
                assert not any(each for name, each in vars(new).items() if "hooks" in name)
            habits.Host().train(model, habits.TRAIN[rank], optimizer)
        if hasattr(torch.jit, "script"):  # torch 2.16 has none
            torch.jit.script(model)
    assert not {"__getstate__", "train"} & vars(model).keys()


def case_a_frameworks_save_on_rank_zero_alone_does_not_wait_for_a_barrier(folder):
    rank = join()
    meetings._FIRST_PATIENCE = 0.2
    for settings in ({}, {"program": "diloco", "period": 2}):
        model, optimizer = habits.create()
        saved = []
        save = lambda model=model, saved=saved: saved.append(model[0].weight.clone())  # noqa: E731
        accelerator = SimpleNamespace(save_state=save, save_model=save, load_state=print)
        with (
            expect_on_rank_zero(*["not all processes save after step 3"] * bool(settings)),
            quorate.distributed(model, optimizer, accelerator=accelerator, **settings),
        ):
            for step in range(1, 5):
                habits.Host().train(model, habits.TRAIN[rank], optimizer)
                if step == 1:
                    mean = gather(model[0].weight.detach()).mean(0)
                    accelerator.save_model()
                    torch.testing.assert_close(saved.pop(), mean)
                elif not rank and step > 1:
                    accelerator.save_state() if step > 2 else save()
                dist.barrier()
        assert rank or torch.equal(saved[0], saved[1]) == bool(settings)


def case_a_copy_may_be_a_list_of_tensors(folder):
    rank = join()
    model, optimizer = habits.create()
    average = SimpleNamespace(shadow_params=[torch.full((2,), 2.0 * rank)])
    with quorate.distributed(model, optimizer, "local_sgd", period=2) as loop:
        loop.average_copy(average)
        with pytest.raises(QuorateError, match="can't find the tensors of a `dict`"):
            loop.average_copy({})
    assert average.shadow_params[0].tolist() == [1, 1]


def case_start_and_finish_do_what_the_with_does(folder):
    rank = join()
    models = []
    for is_enclosed in (True, False):
        torch.manual_seed(0)
        parts = [nn.Linear(3, 1).double() for _ in range(2)]
        pairs = [(each, torch.optim.SGD(each.parameters(), 0.1)) for each in parts]

        def train(pairs=pairs):
            for model, optimizer in pairs * 3:
                habits.Host().train(model, habits.TRAIN[rank], optimizer)

        if is_enclosed:
            with quorate.distributed(*pairs[0], "diloco", period=2), quorate.distributed(*pairs[1]):
                train()
        else:
            loops = [quorate.start(*pairs[0], "diloco", period=2), quorate.start(*pairs[1])]
            train()
            quorate.finish()
            assert all(each.is_over for each in loops)
        models.append(nn.ModuleList(parts).state_dict())
    torch.testing.assert_close(*models, rtol=0, atol=0)


if __name__ == "__main__":
    run_cases(globals())
