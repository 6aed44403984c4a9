"""Plain loops as workers of a federation."""

from __future__ import annotations

import os
import shutil
import signal
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import quorate
from tests import emulated_gpu
from tests.integrations.launch import run_cases
from tests.loops import habits
from tests.loops.federation.machines import (
    Federation,
    compute_loss,
    create,
    find_port,
    make_batch,
    require_same,
    take_step,
    train_by_hand,
)
from tests.loops.federation.scripts import create_plain

EXACT = {"period": 4, "overlap": 0, "codec": "identity"}
ENDLESS = {"count": 10**6, "steps": 10**6, "period": 5, "pause": 0.02}


def train(number, program="diloco", count=10, pause=0.0, width=8, dtype=torch.float64, lr=0.01, **settings):
    model, optimizer = create(dtype, width)
    optimizer.param_groups[0]["lr"] = lr
    with quorate.distributed(model, optimizer, program, **settings) as loop:
        for step in range(count):
            take_step(model, optimizer, make_batch(number, step), pause)
            if step == 5:
                with loop.averaged():  # which changes nothing
                    pass
    return model.state_dict()


def case_a_worker_on_a_gpu_equals_one_on_the_cpu(folder):
    def train_on_gpu(number, **settings):
        emulated_gpu.install(pytest.MonkeyPatch())
        model = create()[0].cuda()
        optimizer = torch.optim.Adam(model.parameters(), 0.01)
        with quorate.distributed(model, optimizer, "diloco", **settings):
            for step in range(10):
                take_step(model, optimizer, make_batch(number, step))
        assert next(model.parameters()).is_cuda
        return model.cpu().state_dict()

    with Federation(folder) as net:
        workers = [net.join(each, at, workers=2, **EXACT) for at, each in enumerate((train_on_gpu, train))]
        require_same([each.result() for each in workers], train_by_hand(2, 10, 4))


def case_codecs_leave_the_same_model_everywhere(folder):
    for codec, dtype in (("int4", torch.bfloat16), ({"name": "random_k", "ratio": 0.5}, torch.float32)):
        with Federation(folder / str(dtype)) as net:
            settings = {"count": 60, "steps": 60, "period": 5, "overlap": 2, "workers": 2, "outer_optimizer": "sgd"}
            workers = [net.join(train, each, codec=codec, dtype=dtype, **settings) for each in range(2)]
            require_same([each.result() for each in workers])
            assert "whole model" not in workers[0].log
            model, _ = create()
            x = torch.cat([make_batch(9, step) for step in range(20)])
            before = compute_loss(model, x)
            model.load_state_dict(workers[0].result())
            assert compute_loss(model, x) < before


def train_with_schedule(number, stop, pause=0.02, **settings):
    """Train until the file `stop` exists, and then quickly to the end."""
    model, _ = create()
    optimizer = torch.optim.SGD(model.parameters(), 0.01)  # a newcomer's Adam would warm its rate up
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 1000)
    data = torch.randn(16000, 4)
    loader = DataLoader(data, 16, sampler=DistributedSampler(data, 1, 0))
    rates = {}
    draws = []
    with quorate.distributed(model, optimizer, "diloco", steps=1000, period=20, **settings) as loop:
        optimizer.register_step_pre_hook(lambda *_: rates.update({loop.steps: optimizer.param_groups[0]["lr"]}))
        for x in loader:
            draws = draws or [x.sum().item(), torch.rand(1).item()]
            take_step(model, optimizer, x, 0.0 if stop.exists() else pause)
            schedule.step()
    return model.state_dict(), rates, draws


def case_a_run_survives_the_loss_of_every_process(folder):
    with Federation(folder) as net:
        stop = folder / "stop"
        workers = [net.join(train_with_schedule, each, stop=stop) for each in range(2)]
        for number in range(2):
            net.await_rounds(1, f"w{number}")
            workers[number].kill()
            workers[number] = net.join(train_with_schedule, number, stop=stop)
        net.await_rounds(2, "w1")
        assert "`w1` has left" in net.server.log
        net.server.kill()
        net.serve()
        net.await_rounds(1)
        stop.touch()
        states, rates, draws = zip(*(each.result() for each in workers), strict=True)
        require_same(states)
        for own in rates:
            assert min(own) >= 20
            own.pop(1000, None)  # the steps after the run's end
            wrong = {step: rate for step, rate in own.items() if rate != pytest.approx(0.01 * (1 - step / 1000))}
            assert not wrong, (wrong, list(own)[:4])
        assert not set(draws[0]) & set(draws[1])
        assert "Warning" not in workers[0].log + workers[1].log
        steps = [each["step"] for each in net.rounds()]
        assert steps == sorted(steps)
        net.server.wait()
        assert net.status()["state"] == "over"


def case_nobody_waits_for_a_slow_frozen_or_refused_worker(folder):
    with Federation(folder) as net:
        net.join(train, 0, **ENDLESS)
        slow = net.join(train, 1, **ENDLESS | {"pause": 0.3})
        net.await_rounds(3, "w1")
        assert min(each["worker_steps"].get("w1", 5) for each in net.rounds()) < 3
        os.kill(slow.pid, signal.SIGSTOP)
        net.await_rounds(3)
        assert "`w1` has missed a round" in net.server.log
        os.kill(slow.pid, signal.SIGCONT)
        net.await_rounds(1, "w1")
        refusal = "refuses `w2`: it has another model: `0.weight` of shape [9, 4]"
        assert refusal in net.join(train, 2, width=9, **ENDLESS).wait()
        assert "its `period` is 6" in net.join(train, 2, **ENDLESS | {"period": 6}).wait()
        assert net.status()["clients"][2]["state"] == "refused"
        assert "goes on only if other workers have steps left" in net.join(train, 2, **ENDLESS | {"count": 3}).wait()
        assert "finite" in net.join(train, 2, lr=float("nan"), **ENDLESS).wait()
        net.command("federation", "stop", net.run)
        assert "quorate resume" in net.server.wait()
        net.command("resume", net.run)
        net.await_rounds(1)


def case_an_empty_or_stale_folder_of_the_server_replaces_no_progress(folder):
    with Federation(folder) as net:
        net.join(train, 0, **ENDLESS)
        net.await_rounds(3)
        net.server.kill()
        reached = net.rounds()[-1]["step"]
        net.run.rename(folder / "backup")
        net.serve()
        net.await_rounds(4)
        assert net.rounds()[0]["step"] >= reached
        assert "outer optimizer's state was lost" in net.server.log
        net.server.kill()
        shutil.rmtree(net.run)
        (folder / "backup").rename(net.run)
        net.serve()
        net.await_rounds(2)
        assert "the run continues with the model of `w0`, which is newer" in net.server.log
        assert net.rounds()[-1]["step"] > reached + 15


def case_a_worker_may_be_two_processes_under_ddp(folder):
    def train_part(number, rank, size, **settings):
        torch.distributed.init_process_group("gloo", f"tcp://127.0.0.1:{ports[number]}", rank=rank, world_size=size)
        model, optimizer = create_plain()
        wrapped = nn.parallel.DistributedDataParallel(model)
        with quorate.distributed(wrapped, optimizer, "diloco", steps=10, workers=2, **EXACT, **settings):
            for step in range(12):
                take_step(wrapped, optimizer, make_batch(number, step)[rank::size])
        return model.state_dict()

    ports = [find_port(), find_port()]
    with Federation(folder) as net:
        workers = [net.join(train_part, 0, rank=rank, size=2) for rank in range(2)]
        workers.append(net.join(train_part, 1, rank=0, size=1))
        require_same([each.result() for each in workers], train_by_hand(2, 10, 4, create=create_plain))


def case_the_habits_of_scripts_end_as_in_plain_pytorch(folder):
    def run_habit(number, habit, **settings):
        own = {"period": 20, "overlap": 0, "codec": "identity", "workers": 2, "steps": habits.STEPS}
        host = habits.Host(partial(quorate.distributed, program="local_sgd", accept=["own model"], **own, **settings))
        return habit(host), host.metric, host.rates

    for habit in habits.ALL:
        plain, expected = habits.run_plainly(habit)
        with Federation(folder / habit.__name__) as net:
            for worker in [net.join(run_habit, number, habit=habit) for number in range(2)]:
                saved, metric, rates = worker.result()
                torch.testing.assert_close(saved, expected, rtol=0, atol=1e-12)
                assert metric == pytest.approx(plain.metric, abs=1e-12)
                assert list(rates.values()) == list(plain.rates.values())[: max(len(rates), habits.STEPS - 2)]


if __name__ == "__main__":
    run_cases(globals())
