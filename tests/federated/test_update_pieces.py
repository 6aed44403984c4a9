"""A server reads and sums large updates in pieces: with the bits of a plain sum, and without memory for them."""

import asyncio
import math
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import nn

from quorate.core.errors import RunError
from quorate.core.prng import Rand
from quorate.engines.grpc.server_storage import StoredReply
from quorate.exchange.exchange import Exchange
from quorate.federated import InMemoryReply, Request, server_model, update_pieces
from quorate.federated.algorithms.fed_avg import FedAvg
from quorate.federated.algorithms.fed_prox import FedProx
from quorate.federated.algorithms.scaffold import Scaffold
from quorate.federated.client import Client, ClientTask
from quorate.federated.local import LocalSettings
from quorate.federated.server_model import ServerModel
from quorate.network.serialization import Blob, load_tree, save_blob, save_tree
from quorate.runs.open_run import OpenRun
from quorate.runs.run import simulate
from quorate.tasks import Data, Task
from quorate.tasks.partitions.iid import iid
from quorate.training.optimizer import Optimizer
from quorate.training.outer_optimizers.momentum import Momentum
from quorate.training.outer_optimizers.sgd import Sgd
from quorate.training.training import Training
from tests.engines.federation_lab import create_identities, lab, recipe
from tests.tiny import randn

NUMBERS = {"steps": 1.0, "loss": 0.5, "first": 1.0}


@pytest.fixture
def small_pieces(monkeypatch):
    monkeypatch.setattr(update_pieces, "LARGE_BYTES", 0)
    for module in (update_pieces, server_model):
        monkeypatch.setattr(module, "PIECE", 64)


def build_normalized_model():
    normalization = nn.BatchNorm1d(45)
    normalization.running_var.fill_(100)  # so that no update of these tests makes it negative
    return nn.Sequential(nn.Linear(3, 45), normalization, nn.Linear(45, 1))


def make_training(make_model=build_normalized_model):
    data = Data(randn(4, 3, seed=1), randn(4, 1, seed=2))
    return Training(Task(make_model, nn.functional.mse_loss, data, data), iid, 1, Rand(0))


def make_model(training, algorithm=None, optimizer=None):
    return ServerModel(training, Exchange(), Exchange(), algorithm or FedAvg(), optimizer or Sgd(), 8)


def store(path, client, messages):
    blob = Blob(messages, 1024)
    save_blob(path, blob)
    return StoredReply(client, 0, "train", "0" * 32, NUMBERS | {"samples": client + 1.0}, blob.specs, path)


def test_the_sum_has_the_bits_of_a_plain_loop(tmp_path, small_pieces):
    training = make_training()
    model, updates = make_model(training), randn(3, training.layout.numel, seed=3)
    model.update([store(tmp_path / f"{each}", each, {"update": (updates[each],)}) for each in range(3)])
    total = torch.zeros(training.layout.numel)
    for client, update in enumerate(updates):
        total.add_(update, alpha=(client + 1) / 6)
    assert torch.equal(model.parameters, training.initial() - total)


@pytest.mark.parametrize("damped", [False, True])
@pytest.mark.parametrize(
    ("algorithm", "optimizer"), [(FedAvg(), Sgd(0.7)), (FedAvg(), Momentum()), (Scaffold(), Sgd())]
)
def test_replies_in_files_give_the_model_and_metrics_of_those_in_memory(
    tmp_path, small_pieces, algorithm, optimizer, damped
):
    training = make_training()
    likes, in_files, in_memory = algorithm.says(training.initial(), training.layout), [], []
    for client in range(3):
        messages = {name: (randn(len(like), seed=client + len(name)),) for name, like in likes.items()}
        in_files.append(store(tmp_path / f"{client}", client, messages))
        in_memory.append(InMemoryReply(client, 0, messages, in_files[-1].numbers))
    results = []
    for replies in (in_files, in_memory):
        model = make_model(training, algorithm, optimizer)
        assert [model.validate(reply) for reply in replies] == [None] * 3
        results.append((model.update(replies, [1.0, 0.5, 0.3], damped), model.parameters.tolist()))
    assert results[0] == results[1]


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_an_update_whose_last_entry_is_not_finite_is_refused(tmp_path, small_pieces, value):
    training = make_training()
    update = torch.zeros_like(training.initial())
    update[-1] = value
    assert "NaN or infinity" in make_model(training).validate(store(tmp_path / "a", 0, {"update": (update,)}))


def test_a_truncated_file_is_reported(tmp_path):
    reply = store(tmp_path / "a", 0, {"update": (torch.zeros(8),)})
    reply.path.write_bytes(bytes(28))
    with pytest.raises(RunError, match="shorter than its reply"):
        reply.read_piece("update", 4, torch.empty(4))


def test_an_update_changes_neither_the_initial_parameters_nor_a_request_that_is_still_sent(tmp_path, small_pieces):
    training = make_training()
    model, initial = make_model(training), training.initial().clone()
    replies = [store(tmp_path / "a", 0, {"update": (torch.ones_like(initial),)})]
    model.update(replies)
    blob = Blob(model.broadcast(1, ends_first=True), 1024)
    model.update(replies)
    assert torch.equal(training.initial(), initial)
    assert blob.read(0, blob.bytes) == (initial - 1).numpy().tobytes()
    assert torch.equal(model.parameters, initial - 1 - 1)


def test_stored_parameters_are_resumed_without_a_copy(tmp_path, small_pieces):
    model = make_model(make_training(), optimizer=Momentum())
    save_tree(tmp_path / "state", model.state())
    model.load(state := load_tree(tmp_path / "state"))
    assert model.parameters is state["parameters"]


@pytest.mark.parametrize("algorithm", [FedAvg(), FedProx()])
def test_a_client_computes_the_same_update_in_place_and_its_module_does_not_keep_it(request, algorithm):
    training = make_training()
    client = Client(training, algorithm, LocalSettings(Optimizer("sgd", {"lr": 0.1}), 1, 2), Exchange(), Exchange(), 1)
    given = training.initial().clone()
    task = ClientTask(0, {}, Request(0, {"parameters": (given,)}), torch.arange(4))
    (expected,) = client(task)[1].message("update")
    request.getfixturevalue("small_pieces")
    (update,) = client(task)[1].message("update")
    assert torch.equal(update, expected)
    assert torch.equal(given, training.initial())
    assert next(training.gradient.objective.parameters()).data_ptr() == training.initial().data_ptr()


def read_peak():
    return 1024 * int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])


@pytest.mark.integration
def test_a_round_of_eight_clients_needs_no_memory_besides_the_model(tmp_path):
    training = make_training(lambda: nn.Sequential(nn.Linear(3, 2_000_000), nn.Linear(2_000_000, 1)))
    model, first = make_model(training), store(tmp_path / "a", 0, {"update": (training.initial(),)})
    model.update([first])
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before, replies = read_peak(), [replace(first, client=client) for client in range(8)]
    assert Blob(model.broadcast(1, ends_first=True), 1 << 20).chunks
    assert [model.validate(reply) for reply in replies] == [None] * 8
    model.update(replies)
    save_tree(tmp_path / "state", model.state(), durable=False)
    assert read_peak() - before < 0.3 * training.initial().nbytes


@pytest.mark.integration
def test_a_real_federation_trains_one_tensor_to_the_bits_of_a_simulation(tmp_path, monkeypatch, request):
    monkeypatch.setattr(OpenRun, "diagnose", lambda *arguments: {})
    simulated = simulate(recipe(), 3, tmp_path / "simulated")
    request.getfixturevalue("small_pieces")
    update, used = ServerModel.update, []

    def note_parameters(model, *arguments, **more):
        result = update(model, *arguments, **more)
        used.append(model.parameters)
        return result

    async def federate():
        async with lab(tmp_path, recipe(), create_identities(tmp_path, 3)) as running:
            return (await asyncio.gather(running.server, *map(running.join, range(3))))[0]

    monkeypatch.setattr(ServerModel, "update", note_parameters)
    assert asyncio.run(federate())["parameters_sha256"] == simulated["parameters_sha256"]
    assert [each is used[0] for each in used] == [True] * 3
