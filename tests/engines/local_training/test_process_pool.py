from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch

from quorate.engines.local_training.shared_memory import SharedMessage, receive, send
from quorate.engines.local_training.trainer import CohortTrainer
from quorate.federated.lazy_updates import materialize_tensor
from quorate.federated.local import Trained
from tests.engines.local_training.local_work import START, other_process, planned, started, training

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="further processes need Linux")
MODELS_AND_SIZES = {"large": [40] * 5, "wide": [8] * 150, "cnn": [20, 3, 0, 9], "mlp": [12, 12, 7]}


def same(left, right) -> bool:
    pairs = list(zip(left, right, strict=True))
    assert all(isinstance(each, Trained) for pair in pairs for each in pair)
    return all(
        torch.equal(materialize_tensor(a.parameters), materialize_tensor(b.parameters)) and a.loss == b.loss
        for a, b in pairs
    )


def has_ended(process: int, seconds: float = 10.0) -> bool:
    """Return whether a process ends in time."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        try:
            if Path(f"/proc/{process}/stat").read_text().rsplit(")", 1)[1].split()[0] == "Z":
                return True
        except (FileNotFoundError, ProcessLookupError):
            return True
        time.sleep(0.05)
    return False


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS_AND_SIZES)
def test_one_process_and_two_have_the_same_bits_and_no_process_is_left(name):
    made = training(name, torch.float32)
    works = planned(made, MODELS_AND_SIZES[name], epochs=2)
    single = CohortTrainer(made.gradient)
    alone, together = single(works), started(made)
    other = other_process(together)
    assert same(alone, together(works))
    assert same(alone, together(works))
    assert together.lost == []
    assert together.reasons == single.reasons
    together.close()
    assert has_ended(other)
    assert same(alone, together(works))


@pytest.mark.integration
@pytest.mark.parametrize("stop", [signal.SIGKILL, signal.SIGTERM])
def test_the_work_of_a_killed_process_is_repeated_and_recorded(stop):
    made = training("cnn", torch.float32)
    works = planned(made, [20] * 6)
    together = started(made)
    os.kill(other_process(together), signal.SIGSTOP)  # so that it has work when it is killed
    dying = subprocess.Popen(
        ["sh", "-c", f"sleep 0.5; kill -{int(stop)} {other_process(together)}; kill -CONT {other_process(together)}"]
    )
    assert same(CohortTrainer(made.gradient)(works), together(works))
    dying.wait()
    assert len(together.lost) == 1
    assert "its work was repeated" in together.lost[0]
    assert same(CohortTrainer(made.gradient)(works), together(works))
    together.close()


@pytest.mark.integration
def test_a_process_that_hangs_is_ended(monkeypatch):
    monkeypatch.setattr("quorate.engines.local_training.process_pool._TIMEOUT", 0.5)
    monkeypatch.setattr("quorate.engines.local_training.process_pool._GRACE", 0.5)
    made = training("cnn", torch.float32)
    together, works = started(made), planned(made, [20] * 6)
    other = other_process(together)
    os.kill(other, signal.SIGSTOP)
    assert same(CohortTrainer(made.gradient)(works), together(works))
    assert "sent nothing" in together.lost[0]
    assert has_ended(other)


@pytest.mark.integration
def test_a_loss_that_is_not_finite_is_the_error_of_its_client_only():
    made = training("cnn", torch.float32)
    works = planned(made, [12] * 4, factor=1.0)
    made.gradient.data.x[works[2].orders[0]] = torch.inf
    together = started(made)
    others = set(works[2].orders[0].tolist())
    clean = [not others & set(work.orders[0].tolist()) for work in works]
    wanted = CohortTrainer(made.gradient)(works)
    got = together(works)
    assert [str(each) for each in got if not isinstance(each, Trained)] == [
        str(each) for each in wanted if not isinstance(each, Trained)
    ]
    assert not isinstance(got[2], Trained)
    assert "not finite" in str(got[2])
    assert [isinstance(each, Trained) for each in got] == [isinstance(each, Trained) for each in wanted]
    assert all(isinstance(each, Trained) for each, fine in zip(got, clean, strict=True) if fine)
    assert together.lost == []
    together.close()


def test_a_loss_that_can_not_be_pickled_leaves_the_work_to_one_process():
    made = training("mlp", torch.float32)
    made.gradient.objective.loss = lambda output, y: torch.nn.functional.cross_entropy(output, y)
    together, works = CohortTrainer(made.gradient, processes=2), planned(made, [12, 12])
    assert same(CohortTrainer(made.gradient)(works), together(works))
    assert not together.wait(0.1)
    assert "no further process could be started" in together.lost[0]


@pytest.mark.slow
def test_a_process_ends_with_the_one_that_started_it():
    program = (
        "import os, signal, torch;"
        "from tests.engines.local_training.local_work import other_process, started, training;"
        "together = started(training('mlp', torch.float32));"
        "print(other_process(together), flush=True); os.kill(os.getpid(), signal.SIGKILL)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=START)
    assert done.returncode == -signal.SIGKILL
    assert has_ended(int(done.stdout))


def test_a_message_keeps_shared_tensors_shared_and_the_end_of_its_sender_is_an_error():
    ours, theirs = socket.socketpair()
    one, none = torch.arange(6.0)[::2], torch.zeros(0, 3)
    content = {
        "a": [one, one],
        "empty": none,
        "half": torch.ones(3, dtype=torch.bfloat16),
        "scalar": torch.tensor(True),
    }
    send(ours, content)
    got = receive(theirs)
    assert got["a"][0] is got["a"][1]
    assert torch.equal(got["a"][0], one)
    assert got["empty"].shape == (0, 3)
    assert torch.equal(got["half"], content["half"])
    assert bool(got["scalar"]) is True
    got["a"][0] += 1
    assert one.tolist() == [0, 2, 4]
    ours.sendall(b"half")
    ours.close()
    with theirs, pytest.raises(EOFError, match="has ended"):
        receive(theirs)


def test_large_tensors_of_a_message_are_stored_once():
    ours, theirs = socket.socketpair()
    large = torch.arange(1 << 18, dtype=torch.float32).view(2, -1)
    before = large.clone()
    with SharedMessage([large]) as message:
        message.send(ours)
        message.share([large])
    assert torch.equal(large, before)
    with ours, theirs:
        (got,) = receive(theirs)
    got[0, 5] = -1
    assert large[0, 5] == -1
