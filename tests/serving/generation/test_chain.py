"""A model on several machines, over gRPC on this one: what is written, and what is not lost with a machine."""

import threading
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace

import pytest
import torch

from quorate.core.errors import RunError
from quorate.network.identity import provisioning
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.serving.generation.chain import Chain, Stage
from quorate.serving.generation.port import LeaderPort
from quorate.serving.generation.worker import Worker
from quorate.tasks.language.generation import Continuation, Sampling, generate_tokens
from quorate.tasks.language.model import Gpt
from tests.commands import until

DIGEST = "0" * 64


def model(held=None):
    """Return a model of four blocks, or those that are asked for, with the same parameters each time."""
    torch.manual_seed(0)
    whole = Gpt(4, 16, 2, 64, 0.0).eval()
    for parameter in whole.parameters():
        parameter.data *= 3  # else the likeliest token repeats the last one
    if held is None:
        return whole
    some = Gpt(4, 16, 2, 64, 0.0, held).eval()
    state = whole.state_dict()
    some.load_state_dict({name: state[name] for name in some.state_dict()})
    return some


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    folder = tmp_path_factory.mktemp("machines") / "net"
    provisioning.init(folder, hosts=["localhost"])
    for name in ("desk", "attic"):
        provisioning.invite(folder, name)
    return folder


class Machines:
    """A leader, and others that can be switched on and off."""

    def __init__(self, net, stages, stack):
        self.net, self.chain, self.lines = net, Chain(model(), "leader", stages, log=lambda text: None), []
        held = {}
        for stage in stages:
            for name in stage.machines:
                held.setdefault(name, []).extend(range(stage.begin, stage.end))
        port = LeaderPort(self.chain, held, DIGEST, 16, ServerIdentity.load(net))
        self.port, self.stack, self.on = stack.enter_context(port.listening("localhost:0")), stack, {}

    def start(self, name, digest=DIGEST):
        identity = ClientIdentity.load(self.net / "invitations" / f"{name}.json")
        identity.addresses = (f"localhost:{self.port}",)
        worker = Worker(identity, digest, model)
        thread = threading.Thread(target=worker.run)
        thread.start()
        self.on[name] = worker, thread
        until(lambda: self.chain.state()[name]["connected"])

    def stop(self, name):
        worker, thread = self.on.pop(name)
        worker.close()
        thread.join()
        until(lambda: not self.chain.state()[name]["connected"])


@contextmanager
def machines(net, *stages):
    with ExitStack() as stack:
        made = Machines(net, stages, stack)
        try:
            yield made
        finally:
            for name in list(made.on):
                made.stop(name)


def written(chain, sampling, when=lambda count: None):
    text, found = Continuation(model(), 1, [97, 98], sampling), []
    while not text.over:
        when(len(found))
        found.append(text.add(chain.logits(torch.tensor(text.new), [text.rows])[0]))
    return found


@pytest.mark.integration
def test_three_machines_generate_the_same_tokens_as_one(net):
    with machines(net, Stage(0, 1, ["leader"]), Stage(1, 3, ["desk"]), Stage(3, 4, ["attic"])) as made:
        made.start("desk")
        made.start("attic")
        sampling = Sampling(70, seed=3)  # more than the model sees at once
        assert written(made.chain, sampling) == list(generate_tokens(model(), [97, 98], sampling))


@pytest.mark.integration
def test_a_text_continues_with_the_same_tokens_whichever_machine_is_lost_and_when_it_comes_back(net):
    stages = Stage(0, 1, ["leader"]), Stage(1, 3, ["desk", "attic"]), Stage(3, 4, ["attic", "leader"])
    with machines(net, *stages) as made:
        made.start("desk")
        made.start("attic")
        events = {
            10: lambda: made.stop("desk"),
            20: lambda: made.start("desk"),
            30: lambda: made.stop("attic"),
            40: lambda: made.start("attic"),
            45: lambda: made.stop("desk"),
        }
        sampling = Sampling(60, seed=3)
        found = written(made.chain, sampling, lambda count: events.get(count, lambda: None)())
        assert found == list(generate_tokens(model(), [97, 98], sampling))


@pytest.mark.integration
def test_a_text_waits_for_a_machine_that_nobody_can_replace(net):
    with machines(net, Stage(0, 1, ["leader"]), Stage(1, 4, ["desk"])) as made:
        made.start("desk")

        def off_and_on(count):
            if count == 10:
                made.stop("desk")
                threading.Timer(0.2, made.start, ["desk"]).start()

        sampling = Sampling(20, seed=3)
        assert written(made.chain, sampling, off_and_on) == list(generate_tokens(model(), [97, 98], sampling))


def test_a_machine_that_comes_back_says_how_far_it_is_behind():
    chain = Chain(model(), "leader", [Stage(0, 4, ["desk", "leader"])])
    sent = []

    class Desk:
        def compute(self, stage, step, answers):
            sent.append((step.number, answers))

    text = Continuation(model(), 1, [97], Sampling(5, temperature=0))
    for _ in range(3):
        text.add(chain.logits(torch.tensor(text.new), [text.rows])[0])
    chain.add_machine("desk", Desk())
    assert sent == [(1, False), (2, False), (3, True)]
    assert {name: its["behind"] for name, its in chain.state().items()} == {"desk": 3, "leader": 0}
    chain.record_answer("desk", 0, 3, torch.zeros(1, 16))
    assert chain.state()["desk"] == {"connected": True, "behind": 0, "blocks": ["0 to 3"]}


def test_a_machine_with_another_model_is_refused(net):
    with machines(net, Stage(0, 1, ["leader"]), Stage(1, 4, ["desk"])) as made:
        identity = ClientIdentity.load(net / "invitations" / "desk.json")
        identity.addresses = (f"localhost:{made.port}",)
        with pytest.raises(RunError, match="a different model"):
            Worker(identity, "1" * 64, model).run()


def test_an_interrupt_ends_a_worker_without_reaching_its_grpc_calls(net, monkeypatch):
    worker = Worker(ClientIdentity.load(net / "invitations" / "desk.json"), DIGEST, model)
    threads = []

    def interrupt(_):
        raise KeyboardInterrupt

    monkeypatch.setattr(
        worker, "_stay_connected", lambda: threads.append((threading.current_thread(), worker._stop.wait(10)))
    )
    monkeypatch.setattr("quorate.serving.generation.worker.time", SimpleNamespace(sleep=interrupt))
    with pytest.raises(KeyboardInterrupt):
        worker.run()
    ((thread, was_stopped),) = threads
    assert was_stopped
    assert not thread.is_alive()
