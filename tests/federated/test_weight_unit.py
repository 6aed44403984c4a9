"""Each update has its full weight in a secure sum, whenever its client connects."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch

from quorate.core.errors import RecipeError, RunError
from quorate.core.jsonl import read_lines
from quorate.engines.grpc.server import FederationServer
from quorate.federated import InMemoryReply, Request
from quorate.federated.algorithms.fed_avg import FedAvg
from quorate.federated.client import ClientTask, make_client
from quorate.federated.protected_updates import UNIT, ProtectedUpdates
from quorate.federated.weight_unit import WeightUnit
from quorate.privacy.secure_aggregation import Refused
from quorate.runs.federation.client import run_client
from quorate.runs.federation.handshake import load_federated_training
from quorate.runs.open_run import OpenRun
from tests.engines.federation_lab import create_identities, lab, run
from tests.engines.grpc.unequal_sites import averaged, data_folders, recipe, trained

HOLDERS = {"secure_aggregation": {"name": "key_holders", "holders": [0, 1], "threshold": 2}}


class Sites:
    """The part of a server that knows the samples of connected clients, and keeps notes."""

    def __init__(self, samples, notes=None):
        self.size, self.samples, self.notes = 4, samples, {} if notes is None else notes
        self.note, self.noted = self.notes.__setitem__, self.notes.get

    def facts(self, client):
        return {"samples": float(self.samples[client])} if client in self.samples else {}


def clients():
    chosen = recipe(program={"cohort": 3}, privacy=HOLDERS)
    return make_client(chosen.program, load_federated_training(chosen, None), chosen.exchange, 3)


def test_the_unit_is_fixed_for_a_round_and_does_not_shrink_after_a_crash():
    server = Sites({0: 20, 1: 30})
    unit = WeightUnit(server, clients().protected, False)
    assert unit.fix(0, [0, 1]) == 32
    server.samples |= {2: 400, 3: 32}
    assert (unit.fix(0, [3]), unit.fits(0, 2), unit.fits(0, 3), unit.fits(1, 2)) == (32, False, True, True)
    assert WeightUnit(Sites({2: 400}, server.notes), clients().protected, False).fix(0) == 32
    assert unit.fix(1, [0, 1]) == 512
    assert WeightUnit(Sites({0: 20}, server.notes), clients().protected, False).fix(2, [0]) == 512


def test_the_unit_follows_selected_clients_that_would_round_to_nothing():
    server = Sites({0: 20, 1: 30, 2: 10**9})
    assert WeightUnit(server, clients().protected, False).fix(0, [0, 1]) == 32
    assert WeightUnit(server, clients().protected, False).fix(1, [0, 2]) == 2**30
    assert WeightUnit(server, clients().protected, True).fix(2, [0, 1]) == 2**30


@pytest.mark.parametrize(
    ("samples", "weight", "problem"),
    [
        (20, 20 / 32, None),
        (400, 1.0, "its update would have the weight 32 in the secure sum, not 400"),  # as clients of 0.3 cap it
        (20, 20 / 512, "its update would have the weight 1.25 in the secure sum, not 20"),  # late, of another unit
    ],
)
def test_server_detects_an_inconsistent_client_weight(samples, weight, problem):
    reply = InMemoryReply(0, 0, {}, {"samples": samples, "steps": 1.0, "loss": 0.0, "weight": weight})
    assert WeightUnit(Sites({0: 20}), clients().protected, False).find_problem(0, reply) == problem


def test_a_client_refuses_a_unit_below_its_weight():
    client = clients()
    request = Request(0, {"parameters": (client.training.initial(),)}, {"terms": 3.0, UNIT: 8.0})
    with pytest.raises(Refused, match="has the weight 10, but the secure sum of round 1 has room for 8"):
        client(ClientTask(0, {}, request, torch.arange(10)))


@dataclass(frozen=True)
class BySteps(FedAvg):
    def weights(self, numbers):
        return [each["samples"] * each["steps"] for each in numbers]


@dataclass(frozen=True)
class ByShares(FedAvg):
    def weights(self, numbers):
        return [each["samples"] / sum(other["samples"] for other in numbers) for each in numbers]


@pytest.mark.parametrize("name", ["BySteps", "ByShares"])
def test_weights_that_are_not_known_before_a_round_are_refused(name):
    tables = {"program": {"cohort": 3}, "algorithm": {"name": f"{__name__}:{name}"}}
    recipe(**tables)
    with pytest.raises(RecipeError, match=f"the weight of a reply in `{name}` depends on more than its own number"):
        recipe(**tables, privacy=HOLDERS)


def federate(folder: Path, chosen, sizes, script):
    """Run a federation whose clients `script(join, until, updates, lab)` starts; return the lines of its rounds.

    `updates` has (client, round) of all updates that were sent.
    """
    data, updates, tasks = data_folders(folder, sizes), [], {}

    async def main():
        async with lab(folder, chosen, create_identities(folder, len(sizes))) as here:

            def join(number):
                def sends(header):
                    updates.extend([(number, header.round)] if header.what == "train" else [])

                own = here.identity(number), chosen, folder / f"home-{number}"
                client = run_client(*own, data=data[number], log=here.log.append, sends=sends, saves_model=False)
                tasks[number] = asyncio.create_task(client)

            async def until(condition):
                while not condition():
                    assert not here.server.done(), here.server.result()
                    await asyncio.sleep(0.005)

            await script(join, until, updates, here)
            await here.server
            await asyncio.gather(*tasks.values(), return_exceptions=True)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(OpenRun, "diagnose", lambda *arguments: {})  # which takes longer than the run
        run(main)
    return read_lines(folder / "run" / "rounds.jsonl")


@pytest.mark.slow
@pytest.mark.parametrize("program", [{"cohort": 3, "quorum": 3}, {"name": "fed_buff", "concurrency": 3, "buffer": 3}])
def test_a_large_client_that_connects_late_keeps_its_weight(tmp_path, monkeypatch, program):
    chosen = recipe(program=program | {"rounds": 1, "gathering": 0.0}, privacy=HOLDERS)
    waits, arrivals = [], FederationServer.arrivals

    def noted(server, until):
        waits.extend([until] if server.noted("announcement") else [])
        return arrivals(server, until)

    async def script(join, until, updates, here):
        join(0), join(1)
        await until(lambda: waits)
        join(2)

    monkeypatch.setattr(FederationServer, "arrivals", noted)
    (line,) = federate(tmp_path, chosen, (21, 22, 400), script)
    assert line["asked"] == line["accepted"] == [0, 1, 2]
    torch.testing.assert_close(trained(tmp_path / "run"), averaged([(21, 22, 400)]), rtol=0, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "algorithm"),
    [
        ({"cohort": 3, "quorum": 3}, {"name": "scaffold", "weighted": True}),
        ({"name": "fed_buff", "concurrency": 3, "buffer": 3}, {"name": "fed_avg"}),
    ],
)
def test_a_round_restarts_if_it_needs_a_client_that_is_too_large(tmp_path, monkeypatch, program, algorithm):
    """In a first round, SCAFFOLD is federated averaging."""
    chosen = recipe(4, program=program | {"rounds": 1, "gathering": 0.0}, algorithm=algorithm, privacy=HOLDERS)
    protect = ProtectedUpdates.protect

    def fail_at_client_2(protected, messages, numbers, request, own):
        if own.number == 2:
            raise RunError("its disk has failed") from LookupError("no later request can succeed")
        return protect(protected, messages, numbers, request, own)

    async def script(join, until, updates, here):
        join(0), join(1), join(2)
        await until(lambda: len(updates) == 2 and here.servers[0].sessions.clients[2].ended)
        join(3)

    monkeypatch.setattr(ProtectedUpdates, "protect", fail_at_client_2)
    (line,) = federate(tmp_path, chosen, (21, 22, 23, 400), script)
    assert line["accepted"] == [0, 1, 3]
    torch.testing.assert_close(trained(tmp_path / "run"), averaged([(21, 22, 400)]), rtol=0, atol=1e-6)


@pytest.mark.slow
def test_an_update_with_a_capped_weight_is_rejected(tmp_path, monkeypatch):
    def capped(protected, numbers, request):
        return 1.0 if numbers["samples"] == 23 else numbers["samples"] / request.numbers[UNIT]

    async def script(join, until, updates, here):
        for number in range(4):
            join(number)

    monkeypatch.setattr(ProtectedUpdates, "_relative_weight", capped)
    chosen = recipe(4, program={"rounds": 1, "cohort": 4}, privacy=HOLDERS)
    (line,) = federate(tmp_path, chosen, (21, 22, 23, 400), script)
    why = "its update would have the weight 512 in the secure sum, not 23"
    assert (line["accepted"], line["refused"]) == ([0, 1, 3], [{"client": 2, "why": why, "hostile": False}])
    torch.testing.assert_close(trained(tmp_path / "run"), averaged([(21, 22, 400)]), rtol=0, atol=1e-6)
