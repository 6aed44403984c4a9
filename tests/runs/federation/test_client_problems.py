"""A client that can't take part ends with the reason, the server names it, and the others go on."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from quorate.core.errors import QuorateError, RunError
from quorate.runs.federation.client import run_client
from quorate.runs.recipe.recipe import parse
from tests.engines.federation_lab import RECIPE, create_identities, lab

TASK = """
import json
from pathlib import Path

import torch
from torch import nn

from quorate.tasks import Data, Task


class Net(nn.Linear):
    def forward(self, x):
        if self.training and BROKEN:
            raise BROKEN
        return super().forward(x)


rows = torch.tensor(json.loads((Path(__file__).parent / "rows.json").read_text()))
BROKEN = None


def task():
    data = Data(rows[:, :-1], rows[:, -1].long())
    return Task(lambda: Net(rows.shape[1] - 1, 2), nn.functional.cross_entropy, data, data)
"""
ROWS = [[1.0, 0.0, 1], [0.0, 1.0, 0], [2.0, 0.5, 1], [0.5, 2.0, 0]]


@pytest.fixture(scope="module")
def identities(tmp_path_factory):
    return create_identities(tmp_path_factory.mktemp("identities"), 3)


def site(folder, name, rows=ROWS, task=TASK, **changes):
    """Return the recipe of the server or a client, whose data and code are in a folder of its own."""
    (folder / name).mkdir()
    (folder / name / "task.py").write_text(task)
    (folder / name / "rows.json").write_text(str(rows).replace("nan", "NaN"))
    changes = {"batch": "batch = 2", "gathering": "gathering = 0.5"} | changes
    lines = RECIPE.replace('"digits"', '"task.py:task"').replace('"dirichlet"\nalpha = 0.5', '"iid"').splitlines()
    lines = [changes.get(line.split(" =")[0], line) for line in lines]
    return parse("\n".join(lines), "federation", folder / name)


def federated(tmp_path, identities, odd, server=None):
    """Run a federation of three clients, the last of which is odd; return its outcome, the log and the status."""

    async def main():
        async with lab(tmp_path, server or site(tmp_path, "server"), identities) as it:
            recipes = [site(tmp_path, "c0"), site(tmp_path, "c1"), odd]
            clients = [
                asyncio.create_task(
                    run_client(it.identity(number), each, tmp_path / f"h{number}", give_up=15, log=it.log.append)
                )
                for number, each in enumerate(recipes)
            ]
            outcome = (await asyncio.gather(*clients, return_exceptions=True))[-1]
            return outcome, (await it.server)["steps"], it.log, it.servers[0].status().clients[2].problem

    return asyncio.run(asyncio.wait_for(main(), 60))


BAD = {
    "another number of columns": (
        {"rows": [[1.0, 0.0, 0.0, 1], [0.0, 1.0, 1.0, 0]]},
        "does not fit this client's task: its `parameters` is float32[6], not float32[8]",
    ),
    "a missing number": (
        {"rows": [*ROWS, [float("nan"), 1.0, 1]]},
        "sample 4 of the training data, counted from 0, has nan in column 1",
    ),
    "a slip in the model": (
        {"task": TASK.replace("BROKEN = None", "BROKEN = ValueError('a slip')")},
        "the model or its loss failed: ValueError: a slip",
    ),
    "a failure that lasts": (
        {"task": TASK.replace("BROKEN = None", "BROKEN = OSError('no disk')")},
        "the model or its loss failed: OSError: no disk",
    ),
    "labels from 1": ({"rows": [[*row[:2], row[2] + 1] for row in ROWS]}, "IndexError: Target 2 is out of bounds"),
    "labels from -1": ({"rows": [[*row[:2], row[2] - 1] for row in ROWS]}, "IndexError: Target -1 is out of bounds"),
    "double precision": (
        {"task": TASK.replace(" - 1, 2)", " - 1, 2).double()").replace(":-1],", ":-1].double(),")},
        "does not fit this client's task: its `parameters` is float32[6], not float64[6]",
    ),
    "a single sample": ({"rows": ROWS[:1]}, "this client needs at least 2 samples to train on, but has 1"),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", BAD)
def test_the_client_ends_with_the_reason_and_the_server_names_it(tmp_path, identities, case):
    changes, reason = BAD[case]
    outcome, rounds, log, problem = federated(tmp_path, identities, site(tmp_path, "c2", **changes))
    assert isinstance(outcome, QuorateError)
    assert reason in outcome.problem
    assert reason in problem
    assert any(line.startswith("client 2 `c2`") and reason in line for line in log)
    assert rounds == 3


MANY = [[float(i % 2), 0.5, i % 2] for i in range(40)]
FRAME = TASK.replace(
    "    return Task",
    "    object.__setattr__(data, 'columns', ['age', 'job_nurse'][: data.x.shape[1]])\n    return Task",
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rows", "public", "own"),
    [
        (
            [[*row[:2], row[2] + 1] for row in MANY],
            "`y` has other values",
            "`y` has the values 1, 2 here, but 0, 1 there",
        ),
        (
            [[row[0], row[2]] for row in MANY],
            "its table has other columns: it lacks `job_nurse`",
            "it lacks `job_nurse`",
        ),
    ],
)
def test_a_client_with_other_data_is_refused_before_the_first_round(tmp_path, identities, rows, public, own):
    odd, server = site(tmp_path, "c2", rows=rows, task=FRAME), site(tmp_path, "server", rows=MANY, task=FRAME)
    outcome, rounds, log, problem = federated(tmp_path, identities, odd, server)
    assert own in outcome.problem
    assert (problem, rounds) == (public, 3)
    assert f"client 2 `c2` was rejected: {public}" in log


@pytest.mark.integration
def test_other_code_of_the_task_is_told_to_both_sides(tmp_path, identities):
    odd = site(tmp_path, "c2", task=TASK.replace("rows[:, :-1]", "60 * rows[:, :-1]"))
    outcome, _, log, problem = federated(tmp_path, identities, odd)
    assert isinstance(outcome, dict)
    assert problem in ("", "its `task.py` is not the server's")
    assert "client 2 `c2` trains with different code: its `task.py` is not the server's" in log
    assert any(line.startswith("the server says: `task.py` differs between this client and the server") for line in log)
    assert sum("task.py" in line for line in log) == 2


@pytest.mark.slow
def test_chunks_and_heartbeats_may_differ_within_their_limits(tmp_path, identities):
    task = TASK.replace("torch.tensor(json", "torch.ones(4, 300_001) + 0 * len(json").replace("text()))", "text()))")
    settings = {"absence": "absence = 5.0\nchunk = 8000000"}
    server = site(tmp_path, "server", task=task, **settings)
    odd = site(tmp_path, "c2", task=task, keepalive="keepalive = 0.1", absence="absence = 5.0\nchunk = 1024")

    async def main():
        async with lab(tmp_path, server, identities) as it:
            recipes = [site(tmp_path, f"c{number}", task=task, **settings) for number in range(2)] + [odd]
            clients = [
                run_client(it.identity(number), each, tmp_path / f"h{number}", give_up=15, log=it.log.append)
                for number, each in enumerate(recipes)
            ]
            await asyncio.gather(*clients, it.server)
            assert not [line for line in it.log if "reconnecting" in line]

    asyncio.run(asyncio.wait_for(main(), 60))


def test_a_federation_whose_clients_have_too_few_samples_is_refused(tmp_path):
    from quorate.runs import run

    recipe = site(tmp_path, "all", rows=ROWS[:3], cohort="cohort = 1", quorum="quorum = 1")
    with pytest.raises(RunError, match=r"0 of 3 clients meet `require`, but 1 are needed; .* samples = 1"):
        run.simulate(recipe, 3, out=tmp_path / "run")


@pytest.mark.integration
def test_a_client_of_another_federation_ends(tmp_path, identities):
    (tmp_path / "other").mkdir()
    foreign = create_identities(tmp_path / "other", 1)

    async def main():
        async with lab(tmp_path, site(tmp_path, "server"), identities) as it:
            client = replace(it, identities=foreign).identity(0)
            await run_client(client, site(tmp_path, "c0"), tmp_path / "h0", log=it.log.append)

    with pytest.raises(RunError, match="the server's certificate is not valid for federation"):
        asyncio.run(asyncio.wait_for(main(), 60))
