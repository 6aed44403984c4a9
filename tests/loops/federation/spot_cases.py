"""Real processes on machines that are taken back; QUORATE_ALL_CASES=1 transfers 500 MB, and waits out each limit."""

from __future__ import annotations

import ctypes
import json
import multiprocessing
import os
import shutil
import signal
import socket
import threading
import time
from contextlib import suppress
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch import nn

import quorate
from quorate.loops.federation.worker import departure, preemption
from quorate.network.identity import provisioning
from quorate.programs.rounds import server
from quorate.programs.rounds.messages import compute_crc
from tests.commands import until
from tests.integrations.launch import run_cases
from tests.loops.federation.histories import ALL_CASES
from tests.loops.federation.machines import Federation

server.RETURN_SECONDS = 0.2
SCALE = 1.0 if ALL_CASES else 0.25  # of the times after SIGTERM
for module, names in ((preemption, ("_STEP_ENDS", "_PROCESS_ENDS")), (departure, ("ROUNDS_END", "SENDING_ENDS"))):
    for name in names:
        setattr(module, name, SCALE * getattr(module, name))


def count(_=0, by=1.0, until_step=10**6, at_step_7=lambda: None, momentum=0.0, period=5, **settings):
    """Add a number to a weight in each step; return the weight, or the status and the steps of an exit."""
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 1.0, momentum)
    settings |= {"period": period, "overlap": 0, "codec": "identity", "steps": 10**6, "scheduler": [], "sampler": []}
    made = 0
    try:
        with quorate.distributed(model, optimizer, "local_sgd", scaler=[], **settings) as loop:
            while loop.steps < until_step and not Path("end").exists():
                model.weight.grad = torch.tensor([[-by]])
                made += 1
                optimizer.step()
                time.sleep(0.02)
                if made == 7:
                    Path("training").touch()
                    at_step_7()
    except SystemExit as end:
        return end.code, made
    return model.weight.item()


def await_training(*workers):
    until(lambda: all((each.folder / "training").exists() for each in workers), 60)


def read_saved(worker):
    (path,) = worker.folder.glob("quorate-*.safetensors")
    assert path.name in worker.log
    return load_file(path)["weight"].item()


def replace_server(net):
    net.server.kill()
    for each in (net.run, net.folder / "net"):
        shutil.rmtree(each)
    shutil.copytree(net.folder / "image", net.folder / "net")
    net.serve()


def case_a_new_server_continues_a_lost_run_but_not_a_stopped_one(folder):
    with Federation(folder) as net:
        secret = net.create_secret(4)
        shutil.copytree(folder / "net", folder / "image")
        net.start(count, until_step=20, federation=secret).result()  # so that the next one has another number
        old = net.start(count, federation=secret, momentum=1e-9, accept=["different settings"])
        await_training(old)
        assert "has the `momentum` 1e-09, where the run has 0" in net.server.log
        replace_server(net)
        until(lambda: any(each.get("worker_steps") for each in net.rounds()), 60)
        assert net.rounds()[0]["step"] >= 25
        assert "repeat each `quorate federation revoke`" in net.server.log
        net.command("federation", "stop", net.run).wait()
        net.server.wait()
        replace_server(net)
        assert "was stopped" in old.wait()
        assert read_saved(old) >= 30
        assert net.start(count, by=-1.0, until_step=5, federation=secret, run="run").result() == -5


def case_after_ctrl_c_an_absent_worker_is_refused_by_the_next_run(folder):
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a job in the background ignores it
    with Federation(folder) as net:
        old = net.join(count, 0)
        await_training(old)
        os.kill(old.pid, signal.SIGSTOP)
        net.server.kill()
        net.serve()
        assert "`--out other`" in net.join(count, 1, run="other", timeout=8).wait()
        os.kill(net.server.pid, signal.SIGINT)
        net.server.wait()
        shutil.rmtree(net.run)
        net.serve()
        os.kill(old.pid, signal.SIGCONT)
        assert "was stopped" in old.wait()


def terminate(worker):
    await_training(worker)
    began = time.monotonic()
    os.kill(worker.pid, signal.SIGTERM)
    worker.wait()
    print(f"a worker has ended {time.monotonic() - began:.1f} s after SIGTERM", flush=True)
    assert time.monotonic() - began < 20


def case_a_worker_hands_in_its_steps_after_sigterm(folder):
    def end_a_child():
        child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(60,))
        child.start()
        child.terminate()
        child.join()

    def count_with_own_handler(*args, **settings):
        signal.signal(signal.SIGTERM, lambda *_: Path("end").touch())
        return count(*args, **settings)

    with Federation(folder) as net:
        total = 0
        for at_step_7 in (lambda: None, lambda: time.sleep(60)):  # the second is a long validation
            worker = net.join(count, 0, at_step_7=at_step_7, period=1000)
            terminate(worker)
            status, made = worker.result()
            assert status == 143
            total += made
        assert net.join(count, 0, by=0.0, until_step=total + 10, at_step_7=end_a_child, period=1000).result() == total
        worker = net.join(count_with_own_handler, 0, period=1000)
        terminate(worker)
        assert worker.result() >= total + 7
        assert "after SIGTERM" in worker.log
        assert not list(folder.glob("*/quorate-*"))


def case_a_worker_ends_in_time_without_a_server_or_within_a_kernel(folder):
    def hang():
        mutex = ctypes.create_string_buffer(64)
        for _ in range(2):
            ctypes.CDLL(None).pthread_mutex_lock(mutex)

    with Federation(folder) as net:
        stuck = net.join(count, 0, at_step_7=hang)
        await_training(stuck)
        time.sleep(0.5)
        terminate(stuck)
        assert "has not ended in time" in stuck.log
        worker = net.join(count, 1)
        await_training(worker)
        net.server.kill()
        terminate(worker)
        assert read_saved(worker) >= 10


class Relay:
    """Passes connections to the server of a test, and breaks each after some bytes in either direction."""

    def __init__(self, net, most):
        self._net = net
        self._most = most
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._port = 0

    def invite(self, name):
        path = self._net.folder / f"{name}.json"
        provisioning.invite(self._net.folder / "net", name, path)
        (address,) = json.loads(path.read_text())["addresses"]
        self._port = int(address.rpartition(":")[2])
        path.write_text(path.read_text().replace(address, f"127.0.0.1:{self._listener.getsockname()[1]}"))
        return path

    def run(self):
        while True:
            worker, _ = self._listener.accept()
            ends = (worker, socket.create_connection(("127.0.0.1", self._port)))
            for each in (ends, ends[::-1]):
                threading.Thread(target=self._pass, args=each, daemon=True).start()

    def _pass(self, source, target):
        left = self._most
        with suppress(OSError):
            while left and (data := source.recv(min(left, 1 << 20))):
                target.sendall(data)
                left -= len(data)
        print(self._most - left, flush=True)
        for each in (source, target):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)


def case_a_model_passes_a_relay_that_breaks_after_each_fifth(folder):
    size = 500_000_000 if ALL_CASES else 25_000_000

    def work(seed, steps, federation):
        torch.manual_seed(seed)
        model = nn.Linear(size // 4000, 1000, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with quorate.distributed(model, optimizer, "local_sgd", federation=federation, steps=100, period=1, overlap=0):
            for _ in range(steps):
                model(torch.ones(model.in_features)).sum().backward()
                optimizer.step()
            Path("checksum").write_text(str(compute_crc(model.state_dict())))
            Path("training").touch()
            time.sleep(600)

    with Federation(folder) as net:
        relay = Relay(net, size // 5)
        invitations = [relay.invite(each) for each in ("first", "newcomer")]
        until(lambda: "listens" in net.server.log, 60)
        passed = net.start(relay.run)
        first = net.start(work, 0, 1, invitations[0])
        await_training(first)
        before = len(passed.log)
        newcomer = net.start(work, 1, 0, invitations[1])
        await_training(newcomer)
        assert len({(each.folder / "checksum").read_text() for each in (first, newcomer)}) == 1
        breaks = passed.log[before:].split().count(str(size // 5))
        print(f"{size / 1e6:g} MB have reached the newcomer after {breaks} breaks", flush=True)
        assert breaks >= 5
        assert "a transfer continues after" in newcomer.log
        assert "has left" not in net.server.log


if __name__ == "__main__":
    run_cases(globals())
