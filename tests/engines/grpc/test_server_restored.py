"""A server that continues from an older copy of its run's folder, while its clients have moved on."""

from __future__ import annotations

import json
import shutil
import socket

import pytest

from quorate.core.jsonl import read_lines
from tests.engines.federation_lab import create_identities
from tests.engines.grpc.federation_processes import PROCESSES, ROUNDS, chosen, join, lines, serve


@pytest.mark.slow
@pytest.mark.processes
def test_clients_repeat_the_rounds_that_a_restored_server_has_lost(tmp_path):
    identities, where, backup = create_identities(tmp_path, 3), tmp_path / "run", tmp_path / "backup"
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]

    def started(function, *arguments):
        process = PROCESSES.Process(target=function, args=arguments)
        process.start()
        return process

    def killed_after(rounds):
        server = started(serve, chosen, where, identities, port)
        while lines(where) < rounds and server.is_alive():
            server.join(0.02)
        server.kill()
        server.join()

    clients = [
        started(join, chosen, tmp_path / f"c{number}.json", tmp_path / f"home-{number}", number, port)
        for number in range(3)
    ]
    try:
        killed_after(2)
        shutil.copytree(where, backup)
        killed_after(6)
        shutil.rmtree(where)
        backup.rename(where)
        server = started(serve, chosen, where, identities, port)
        server.join(60)
        for each in clients:
            each.join(20)
        assert [each.exitcode for each in (server, *clients)] == [0] * 4
    finally:
        for each in clients:
            each.kill()
    rounds = read_lines(where / "rounds.jsonl")
    assert [(line["round"], line["accepted"]) for line in rounds] == [(n, [0, 1, 2]) for n in range(1, ROUNDS + 1)]
    assert json.loads((where / "run.json").read_text())["result"]["accuracy"] > 0.8
