from __future__ import annotations

import json
import os
import random
import signal
import socket
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from quorate.core.jsonl import read_lines
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import Recipe, parse
from tests.engines.federation_lab import RECIPE, create_identities
from tests.engines.grpc.federation_processes import PROCESSES, ROUNDS, chosen, join, lines, serve


def asynchronous() -> Recipe:
    """Return a recipe whose clients train while the model is updated."""
    text = RECIPE.replace('name = "federated"', 'name = "fed_buff"').replace("rounds = 3", f"rounds = {ROUNDS}")
    text = text.replace("cohort = 3\nquorum = 2", "concurrency = 3\nbuffer = 2")
    text = text.replace("absence = 0.4", "absence = 40.0").replace("patience = 5.0", "patience = 40.0")
    return parse(text.replace("reconnect_grace = 20.0", ""), "federation", Path())


def protected(protocol: str, rounds: int = ROUNDS) -> Recipe:
    """Return a recipe whose server can read sums of updates only."""
    text = RECIPE.replace("rounds = 3", f"rounds = {rounds}").replace("quorum = 2", "quorum = 3")
    text = text.replace("absence = 0.4", "absence = 40.0").replace("patience = 5.0", "patience = 40.0")
    text += f'\n[privacy]\nsecure_aggregation = "{protocol}"\n'
    return parse(text.replace("reconnect_grace = 20.0", ""), "federation", Path())


def killed(tmp_path: Path, recipe: Callable[[], Recipe], kills: int = 4) -> list[dict[str, Any]]:
    """Run a recipe while the server is killed at random, and a client every fourth time; return its rounds' lines."""
    identities, where, chance = create_identities(tmp_path, 3), tmp_path / "run", random.Random(0)
    reserved = socket.socket()  # keeps the port from other tests between kills; the server may still listen on it
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind(("127.0.0.1", 0))
    port, hits = reserved.getsockname()[1], 0

    def started(function, *arguments):
        process = PROCESSES.Process(target=function, args=arguments)
        process.start()
        return process

    def client(number: int):
        return started(join, recipe, tmp_path / f"c{number}.json", tmp_path / f"home-{number}", number, port)

    server = started(serve, recipe, where, identities, port)
    clients = [client(number) for number in range(3)]
    try:
        for kill in range(kills):
            before = lines(where)
            for _ in range(600):
                if lines(where) > before + (kill > 0) or not server.is_alive():
                    break
                server.join(0.05)
            server.join(chance.uniform(0, 0.15))
            if kill % 4 == 3:
                clients[0].kill()
                clients[0].join()
                clients[0] = client(0)
            else:
                server.kill()
                server.join()
                hits += server.exitcode == -signal.SIGKILL and lines(where) < recipe().program.keywords["rounds"]
                server = started(serve, recipe, where, identities, port)
        assert hits, "no kill has hit a running training"
        server.join(90)
        assert server.exitcode == 0
        for each in clients[1:]:  # the first one may have reconnected too late to be informed of the end
            each.join(30)
            assert each.exitcode == 0
    finally:
        reserved.close()
        for each in (server, *clients):
            each.kill()
    metrics = [json.loads(line)["step"] for line in (where / "metrics.jsonl").read_text().splitlines()]
    assert metrics == list(range(1, (recipe().program.keywords["rounds"]) + 1))
    rounds = read_lines(where / "rounds.jsonl")
    assert [line["round"] for line in rounds] == metrics
    return rounds


def require_simulated_sum(tmp_path: Path, recipe: Recipe) -> None:
    result = json.loads((tmp_path / "run" / "run.json").read_text())["result"]
    assert result["parameters_sha256"] == runs.simulate(recipe, 3, tmp_path / "simulated")["parameters_sha256"]


@pytest.mark.slow
@pytest.mark.processes
def test_no_update_is_lost_or_used_twice_when_server_and_clients_are_killed(tmp_path):
    rounds = killed(tmp_path, chosen)
    result = json.loads((tmp_path / "run" / "run.json").read_text())["result"]
    simulated = runs.simulate(chosen(), 3, tmp_path / "simulated")
    assert result["parameters_sha256"] == simulated["parameters_sha256"]
    assert [(line["asked"], line["accepted"]) for line in rounds] == [([0, 1, 2], [0, 1, 2])] * ROUNDS


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("protocol", ["key_holders", "pairwise"])
def test_the_sum_of_protected_updates_is_right_when_server_and_clients_are_killed(tmp_path, protocol):
    recipe = partial(protected, protocol)
    rounds = killed(tmp_path, recipe)
    require_simulated_sum(tmp_path, recipe())
    assert not [line for line in rounds if line["refused"] or line["late"]]
    if os.environ.get("QUORATE_ALL_CASES"):
        (longer := tmp_path / "longer").mkdir()
        recipe = partial(protected, protocol, 60)
        killed(longer, recipe, 20)
        require_simulated_sum(longer, recipe())


@pytest.mark.slow
@pytest.mark.processes
def test_an_asynchronous_server_fills_every_buffer_once_when_it_is_killed(tmp_path):
    rounds = killed(tmp_path, asynchronous)
    assert [len(line["accepted"]) for line in rounds] == [2] * ROUNDS
    assert not [line for line in rounds if line["refused"]]
    assert json.loads((tmp_path / "run" / "run.json").read_text())["result"]["accuracy"] > 0.5
