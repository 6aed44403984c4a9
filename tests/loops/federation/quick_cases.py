"""Real processes over gRPC; `make test` runs these."""

from __future__ import annotations

import asyncio
import multiprocessing
import socket
import time

import psutil
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import quorate
from quorate.core.errors import QuorateError
from quorate.engines.grpc import protocol, questions
from quorate.loops.federation import wire
from quorate.network.identity import provisioning
from quorate.network.identity.credentials import ClientIdentity
from tests import emulated_gpu
from tests.commands import until
from tests.integrations.launch import run_cases
from tests.loops.federation import scripts
from tests.loops.federation.loop_cases import EXACT, train
from tests.loops.federation.machines import (
    Federation,
    create,
    find_port,
    make_batch,
    require_same,
    take_step,
    train_by_hand,
)
from tests.loops.federation.scripts import create_plain


@pytest.mark.integration
def case_three_workers_equal_diloco_by_hand(folder):
    with Federation(folder) as net:
        workers = [net.join(train, each, count=100, steps=10, workers=3, **EXACT) for each in range(3)]
        expected = train_by_hand(3, 10, 4)
        require_same([each.result() for each in workers], expected)
        assert "Warning" not in workers[1].log
        assert "finished after 10 steps" in net.server.wait()
        assert "has left" not in net.server.log
        torch.testing.assert_close(load_file(net.run / "parameters.safetensors"), dict(expected), check_dtype=False)
        assert [each["worker_steps"] for each in net.rounds()] == [{"w0": n, "w1": n, "w2": n} for n in (4, 4, 2)]
        net.serve()  # which hands out the last model
        require_same([net.join(train, 3, count=100, steps=10, workers=3, **EXACT).result()], expected)


def train_until(number, stop, **settings):
    """Train a model of several pieces until the file `stop` exists; note each step in the file `step`."""
    model, optimizer = create(width=6000)
    with quorate.distributed(model, optimizer, "auto", workers=2, **settings) as loop:
        while not stop.exists():
            take_step(model, optimizer, make_batch(number, loop.steps), 0.02)
            (stop.parent / f"step-{number}-{loop.steps // 10}").touch()
    return model.state_dict(), loop.steps


@pytest.mark.integration
def case_a_stream_survives_the_loss_of_the_server_and_of_a_worker(folder):
    def count_tens(number):
        return max((int(each.name.split("-")[2]) for each in folder.glob(f"step-{number}-*")), default=0)

    with Federation(folder) as net:
        stop = folder / "stop"
        workers = [net.join(train_until, each, stop=stop) for each in range(2)]
        until(lambda: count_tens(0) >= 3, 60)
        net.server.kill()
        reached = count_tens(0)
        net.serve()
        until(lambda: count_tens(0) >= reached + 4, 60)
        assert "the run continues with the model of" in net.server.log
        workers[1].kill()
        until(lambda: "`w1` has left" in net.server.log, 60)
        assert [each["state"] for each in net.status()["clients"]][1] == "away"
        left = count_tens(0)
        workers[1] = net.join(train_until, 1, stop=stop)
        until(lambda: count_tens(1) >= left + 2, 60)
        stop.touch()
        states, steps = zip(*(each.result() for each in workers), strict=True)
        require_same(states)
        assert steps[0] == steps[1] == net.rounds()[-1]["step"]
        assert "copy of the model" not in workers[0].log + workers[1].log
        assert "WARNING" not in net.server.wait()


def case_other_setups_protocols_and_revoked_workers_are_refused_by_name(folder):
    def ask_as_client_of_recipe(_, federation):
        question = questions.Question(own=())
        return asyncio.run(questions.ask(ClientIdentity.load(federation), question, wire.TIMEOUTS)).why

    def greet_with_later_protocol(number, **settings):
        protocol.PROTOCOL = 99
        train(number, **settings)

    endless = {"count": 10**6, "steps": 10**6, "period": 5, "pause": 0.02}
    with Federation(folder) as net:
        first = net.join(train, 0, **endless)
        net.await_rounds(1)
        assert "refuses `w1`: it has another model" in net.join(train, 1, width=9, **endless).wait()
        assert "has no recipe" in net.join(ask_as_client_of_recipe, 1).result()
        assert "(protocol 99), but the server runs" in net.join(greet_with_later_protocol, 1).wait()
        second = net.join(train, 0, **endless)
        assert "another process has connected with the same certificate" in first.wait()
        provisioning.revoke(folder / "net", "w0")
        assert "is revoked" in second.wait()
        last = net.rounds()[-1]["round"]
        net.command("federation", "stop", net.run)
        assert "quorate resume" in net.server.wait()
        resumed = net.command("resume", net.run)
        until(lambda: f"the run has done {last} rounds" in resumed.log, 60)


@pytest.mark.integration
def case_a_worker_may_fork_and_its_connection_has_a_process_that_ends_with_it(folder):
    def fork_often(number, **settings):
        model, optimizer = create()
        statuses = set()
        socket.setdefaulttimeout(0.001)  # which must not apply to the connection
        with quorate.distributed(model, optimizer, "local_sgd", period=1, **settings):
            for step in range(40):  # with gRPC in this process, one fork of six would abort
                take_step(model, optimizer, make_batch(number, step))
                child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(0.02,))
                child.start()
                child.join()
                statuses.add(child.exitcode)
                if step == 20:
                    (relay,) = psutil.Process().children()
                    relay.kill()
        return statuses, len(psutil.Process().children())

    with Federation(folder) as net:
        worker = net.join(fork_often, 0, steps=40)
        assert worker.result() == ({0}, 0)
        assert worker.log.count("the process that holds the connection has ended") == 1
        assert net.rounds()[-1]["step"] == 40


@pytest.mark.integration
def case_a_stream_reaches_a_gpu_and_all_processes_of_a_worker(folder):
    def train_part(number, rank, size, **settings):
        if size > 1:
            torch.distributed.init_process_group("gloo", f"tcp://127.0.0.1:{port}", rank=rank, world_size=size)
        model, optimizer = create_plain()
        if size == 1:
            emulated_gpu.install(pytest.MonkeyPatch())
            optimizer = torch.optim.AdamW(model.cuda().parameters(), 0.01, weight_decay=0.3)
        own = {"fragments": 3, "overlap": 2, "lookahead": 0.7, "codec": "identity", "steps": 13, "workers": 2}
        with quorate.distributed(model, optimizer, "streaming_sgd", **own, **settings):
            for step in range(15):
                take_step(model, optimizer, make_batch(number, step)[rank::size])
        return model.cpu().state_dict()

    port = find_port()
    with Federation(folder) as net:
        workers = [net.join(train_part, 0, rank=rank, size=2) for rank in range(2)]
        workers.append(net.join(train_part, 1, rank=0, size=1))
        states = [each.result() for each in workers]
        require_same(states)
        expected = scripts.train_by_hand(2, 13, period=1, fragments=3, overlap=2, first=1, stretch=1.2)
        torch.testing.assert_close(scripts.flatten(states[0]), expected, rtol=0, atol=1e-10)


def case_the_processes_of_a_worker_share_one_invitation_one_weight_and_one_model(folder):
    def count_up(number, rank, sizes, federation):
        model = nn.Linear(2, 1, bias=False, dtype=torch.float64)
        model.register_buffer("running_mean", torch.zeros(1, dtype=torch.float64))
        optimizer = torch.optim.SGD([nn.init.zeros_(model.weight)], 1.0)
        own = {"period": 4, "overlap": 1, "codec": "identity", "steps": 8, "workers": 2}
        if len(sizes) > 1:
            torch.distributed.init_process_group("gloo", f"tcp://127.0.0.1:{port}", rank=rank, world_size=2)
            other = folder / f"w{rank}.json"
            until(other.exists, 60)
            with (
                pytest.raises(QuorateError, match="different invitations"),
                quorate.distributed(model, optimizer, "local_sgd", federation=other, **own),
            ):
                pass
        seen = []
        with quorate.distributed(model, optimizer, "local_sgd", federation=federation, **own) as loop:
            loop.set_batch_sizes(sizes)
            while not loop.is_over:
                optimizer.zero_grad()
                (-(1 + 3 * rank) * model.weight[0, number]).backward()
                model.running_mean.fill_(4 * number)
                optimizer.step()
                with loop.averaged():
                    common = model.weight[0].tolist()
                if not rank:
                    with loop.common():
                        assert model.weight[0].tolist() == common
                seen.append((loop.steps, common, model.weight[0].tolist(), model.running_mean.item()))
        return seen

    port = find_port()
    with Federation(folder) as net:
        workers = [net.join(count_up, 0, rank=rank, sizes=[20, 10]) for rank in range(2)]
        workers.append(net.join(count_up, 1, rank=0, sizes=[10]))
        first, second, _ = (each.result() for each in workers)
        assert first == second
        # The processes' gradients of 1 and 4 have the weights 2/3 and 1/3, and their worker has 3/4.
        for found, expected in ((first[4], [6, 1, 8, 1, 1]), (first[7], [12, 2, 12, 2, 1])):
            assert [*found[1], *found[2], found[3]] == pytest.approx(expected)


if __name__ == "__main__":
    run_cases(globals())
