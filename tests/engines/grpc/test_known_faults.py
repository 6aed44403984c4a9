"""The two known causes of wrong sums after a crash of the server, each shown without a kill at a random time.

Once one is fixed, its test fails as "unexpectedly passing": remove the marker here, and in `test_server_crashes.py`.
"""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path

import pytest

from quorate.engines.grpc import server_storage
from quorate.engines.grpc.server import FederationServer
from quorate.runs.federation.client import run_client
from quorate.runs.recipe.recipe import parse
from tests.engines.federation_lab import RECIPE, create_identities, lab, run

SIZES = (20, 20, 400)
TASK = """
import torch

from quorate import Data, Task


def task(data=None):
    size = int(data.name) if data and data.name.isdigit() else 10
    samples = Data(torch.ones(size, 2), torch.arange(size) % 2)
    return Task(lambda: torch.nn.Linear(2, 2), torch.nn.functional.cross_entropy, samples, samples)
"""
UNEQUAL_SITES = """
workers = 3
task = {name = "task.py:task"}
program = {name = "federated", rounds = 1, cohort = 3, quorum = 3, batch = 20, gathering = 0.1, patience = 150.0}
optimizer = {name = "sgd", lr = 0.1}
comparison = {local_only = false, pooled = false}
privacy.secure_aggregation = {name = "key_holders", holders = [0, 1], threshold = 2}
"""


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="known: the weight of a large, late client is capped")
def test_a_client_that_connects_late_keeps_its_weight_in_a_secure_sum(tmp_path, monkeypatch):
    monkeypatch.delenv("QUORATE_DATA", raising=False)
    (tmp_path / "task.py").write_text(TASK)
    recipe, weights = parse(UNEQUAL_SITES, "federation", tmp_path), {}

    async def join(here, number):
        def record_weight(header):
            if header.what == "train":
                weights[number] = header.numbers["weight"]

        data = tmp_path / str(SIZES[number])
        data.mkdir(exist_ok=True)
        home = tmp_path / f"home-{number}"
        await run_client(here.identity(number), recipe, home, data=data, log=here.log.append, sends=record_weight)

    async def main():
        async with lab(tmp_path, recipe, create_identities(tmp_path, 3)) as here:
            early = [asyncio.create_task(join(here, number)) for number in (0, 1)]
            while len(weights) < 2:
                await asyncio.sleep(0.01)
            await asyncio.gather(here.server, *early, join(here, 2))

    run(main)
    assert weights[2] / sum(weights.values()) == pytest.approx(400 / 440)


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="known: a round is sent before the last one is on disk")
def test_a_secure_round_begins_only_when_the_last_one_is_on_disk(tmp_path, monkeypatch):
    text = RECIPE.replace("rounds = 3", "rounds = 2").replace("quorum = 2", "quorum = 3")
    text = text.replace("absence = 0.4", "absence = 100.0") + '[privacy]\nsecure_aggregation = "pairwise"\n'
    requested, stored, stored_at_request = threading.Event(), threading.Event(), []
    sync_file, send, flush = server_storage.sync_file, FederationServer._send, server_storage.BackgroundWriter.flush

    def sync_late(path):
        """Finish the first round's commit only when the server waits for it, or has sent the next round."""
        if path.name.startswith("state-00000001"):
            requested.wait(100)
            stored.set()
        sync_file(path)

    def flush_now(self):
        if list(tmp_path.rglob("state-00000001*")):
            requested.set()
        flush(self)

    def record_request(self, clients, replied, broadcast):
        if broadcast.header.round == 1:
            stored_at_request.append(stored.is_set())
            requested.set()
        send(self, clients, replied, broadcast)

    monkeypatch.setattr(server_storage, "sync_file", sync_late)
    monkeypatch.setattr(server_storage.BackgroundWriter, "flush", flush_now)
    monkeypatch.setattr(FederationServer, "_send", record_request)

    async def main():
        async with lab(tmp_path, parse(text, "federation", Path()), create_identities(tmp_path, 3)) as here:
            await asyncio.gather(here.server, *map(here.join, range(3)))

    run(main)
    assert stored_at_request[0]
