"""The server of a protected run learns the same of its clients' errors, whichever values their data hold."""

from __future__ import annotations

import asyncio
import json
import re

import pytest

from quorate.engines.grpc.servicer import Servicer
from quorate.runs.federation.client import run_client
from quorate.runs.recipe.recipe import parse
from tests.engines.federation_lab import create_identities, lab, run

MARKERS = (211115, 734343)
TASK = """
import json
from pathlib import Path

import torch
from torch import nn

from quorate.core.errors import Forbidden, QuorateError
from quorate.privacy.secure_aggregation import Refused
from quorate.tasks import Data, Task

FAULT, MARKER, HAS_NORM = json.loads((Path(__file__).parent / "data.json").read_text())
FAILURES = {
    "exception": lambda: float(f"patient {MARKER}"),
    "exception of torch": lambda: torch.zeros(2)[MARKER],
    "own class": lambda: throw(type(f"Error{MARKER}", (KeyError,), {})(MARKER)),
    "file": lambda: open(f"/patients/{MARKER}"),
    "own error": lambda: throw(QuorateError(f"patient {MARKER}", f"leave out {MARKER}")),
    "own rule": lambda: throw(Forbidden(f"patient {MARKER} has opted out")),
    "own refusal": lambda: throw(Refused(f"patient {MARKER} has opted out")),
}


def throw(error):
    raise error


def loss(output, y):
    FAILURES.get(FAULT, int)()
    if FAULT == "loss of another shape":
        return output.sum().expand(MARKER)
    if FAULT == "infinite loss":
        return output.sum() + (-1) ** (MARKER // 500_000) * torch.inf
    return nn.functional.mse_loss(output, y)


def task():
    rows = 2 + MARKER // 500_000 if FAULT == "few samples" else 8
    width = MARKER // 10_000 if FAULT == "categories" else 1
    x = torch.linspace(-1, 1, rows)[:, None].repeat(1, width)
    y = torch.zeros(rows, 1)
    if FAULT == "large update":
        y += MARKER
    if FAULT == "large variance":
        x *= 1e6 * MARKER
    if FAULT == "missing value":
        x[MARKER // 100_000] = torch.nan

    def model():
        return nn.Sequential(nn.BatchNorm1d(width) if HAS_NORM else nn.Identity(), nn.Linear(width, 1))

    return Task(model, loss, Data(x, y), Data(x, y), metrics={})
"""
RECIPE = """
workers = {workers}
task = {{name = "task.py:task"}}
optimizer = {{name = "sgd", lr = 0.1}}
self_check = {{enabled = false}}
comparison = {{clients = 0}}
federation = {{compare_data = false, reconnect = 0.02}}
privacy = {{{privacy}}}
[program]
name = "federated"
rounds = 1
cohort = {cohort}
batch = 4
gathering = 60.0
require = {{samples = 4}}
"""
BEFORE_ROUNDS = {"few samples": "at least 4 samples", "missing value": "holds NaN or infinity; replace"}
IN_ROUND = {
    "exception": "its loss or the training function has failed (ValueError)",
    "exception of torch": "(IndexError)",
    "own class": "(KeyError)",
    "file": "(FileNotFoundError)",
    "own error": "an error has occurred",
    "own rule": "an error has occurred",
    "own refusal": "an error has occurred",
    "loss of another shape": "its loss or the training function has failed",
    "infinite loss": "not finite; lower the learning rate",
    "categories": "does not fit this client's task; use the same task file",
}
OF_SUMS = {"large update": "encodes up to 16; raise `value_range`", "large variance": "a running statistic"}
PROTECTIONS = {
    "masks": "secure_aggregation = true",
    "encryption": 'secure_aggregation = "homomorphic"',
    "noise": 'clip_norm = 1.0, noise_multiplier = 1.0, noise = "local"',
    "none": "",
}
WORKERS = len(BEFORE_ROUNDS | IN_ROUND | OF_SUMS)


@pytest.fixture(scope="module")
def identities(tmp_path_factory):
    return create_identities(tmp_path_factory.mktemp("identities"), WORKERS)


def provoke(folder, identities, privacy, marker):
    """Give each client one fault; return the errors that the server gets, all that it keeps, and the clients' logs."""
    has_sums = "secure_aggregation" in privacy
    cohort = [*IN_ROUND, *(OF_SUMS if has_sums else ())]
    faults = [*cohort, *BEFORE_ROUNDS]
    text = RECIPE.format(workers=len(faults), cohort=len(cohort), privacy=privacy)
    received = {}
    logs = {fault: [] for fault in faults}
    handle_failed = Servicer._handle_failed

    def record(self, session, header):
        received.setdefault(faults[session.number], []).append(header.why)
        handle_failed(self, session, header)

    def load(name, fault):
        (folder / name).mkdir(parents=True)
        (folder / name / "task.py").write_text(TASK)
        (folder / name / "data.json").write_text(json.dumps([fault, marker if fault else 0, has_sums]))
        return parse(text, "federation", folder / name)

    async def main():
        async with lab(folder, load("server", None), identities) as it:
            clients = {}
            for group in (BEFORE_ROUNDS, cohort):
                for fault in group:
                    number = faults.index(fault)
                    recipe = load(f"c{number}", fault)
                    client = run_client(it.identity(number), recipe, folder / f"h{number}", log=logs[fault].append)
                    clients[fault] = asyncio.create_task(client)
                while not received.keys() >= set(group):
                    for fault, client in clients.items():
                        if client.done() and fault not in received:
                            await client  # it has not reached its fault
                    await asyncio.sleep(0.01)
            for client in clients.values():
                client.cancel()
            await asyncio.gather(*clients.values(), return_exceptions=True)
        return it.log

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Servicer, "_handle_failed", record)
        kept = run(main)
    kept += [why for reasons in received.values() for why in reasons]
    kept += [path.read_text(errors="replace") for path in (folder / "run").rglob("*") if path.is_file()]
    return {fault: reasons[0] for fault, reasons in received.items()}, "\n".join(kept), logs


@pytest.mark.integration
@pytest.mark.parametrize("protection", ["masks", "encryption", "noise"])
def test_the_server_gets_equal_errors_for_different_data(tmp_path, identities, protection):
    outcomes = [provoke(tmp_path / f"run{i}", identities, PROTECTIONS[protection], MARKERS[i]) for i in range(2)]
    assert outcomes[0][0] == outcomes[1][0]
    for marker, (errors, kept, logs) in zip(MARKERS, outcomes, strict=True):
        assert not re.search(rf"\b(Error)?{marker}\b", kept)
        for fault, text in errors.items():
            assert (BEFORE_ROUNDS | IN_ROUND | OF_SUMS)[fault] in text
            assert text.endswith("; the client's log has the details")
        assert any(f"patient {marker}\nhint: leave out {marker}" in line for line in logs["own error"])
        if "large update" in errors:
            assert any(re.search(r"update is \d+.*\nhint: value_range = \d", line) for line in logs["large update"])


@pytest.mark.integration
def test_the_server_of_an_unprotected_run_gets_the_whole_text(tmp_path, identities):
    errors, _, _ = provoke(tmp_path, identities, PROTECTIONS["none"], 211115)
    assert "could not convert string to float: 'patient 211115'" in errors["exception"]
    assert errors["own error"] == "patient 211115"
    assert "needs at least 4 samples to train on, but has 2" in errors["few samples"]
