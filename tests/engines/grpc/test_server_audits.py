"""Audits by a server over a network: a cheating client is excluded, also if the server is killed in the same round."""

from __future__ import annotations

import asyncio
import ctypes
import multiprocessing
import shutil
import signal
import socket
import sqlite3
from dataclasses import replace
from pathlib import Path

import pytest

from quorate.core.errors import RunError
from quorate.engines.grpc.connection import ClientRejected
from quorate.federated.round_log import excluded_clients, read_rounds
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.proofs.commitments import CLIENT_FILE, FILE
from quorate.runs import run as runs
from quorate.runs.federation.client import run_client
from quorate.runs.federation.server import run_server
from quorate.runs.proofs.server_audit import audit
from quorate.runs.recipe.recipe import Recipe, parse
from quorate.runs.run_folder import read
from tests.engines.federation_lab import RECIPE, create_identities, lab, run

PROCESSES = multiprocessing.get_context("spawn")
CHEAT = 2


def chosen() -> Recipe:
    """Return a recipe whose last client repeats its first reply, and whose server recomputes every reply."""
    text = RECIPE.replace("rounds = 3", "rounds = 6\naudits = 3").replace("absence = 0.4", "absence = 40.0")
    text = text.replace("gathering = 20.0", "gathering = 5.0").replace("[record]", '[record]\ncommitments = "replies"')
    return parse(f'{text}\n[attack]\nname = "replay"\n[adversary]\nf = 1\n', "federation", Path())


def serve(where: Path, identities: Path, port: int) -> None:
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)
    asyncio.run(run_server(where, chosen(), ServerIdentity.load(identities), f"127.0.0.1:{port}", partitioned=True))


def join(bundle: Path, home: Path, number: int, port: int) -> None:
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)
    identity = replace(ClientIdentity.load(bundle), addresses=(f"127.0.0.1:{port}",))
    try:
        asyncio.run(run_client(identity, chosen(), home, part=(number, 3), give_up=60))
    except ClientRejected as rejected:
        raise SystemExit(7 if "audited" in rejected.problem else 1) from None


def excluded(where: Path) -> bool:
    """Return whether the server has stored that a client is excluded."""
    try:
        with sqlite3.connect(f"file:{where / 'federation' / 'server.sqlite'}?mode=ro", uri=True) as database:
            return bool(database.execute("SELECT * FROM shut_out").fetchall())
    except sqlite3.OperationalError:
        return False


@pytest.mark.slow
@pytest.mark.processes
def test_an_excluded_client_stays_excluded_if_the_server_is_killed_in_the_same_round(tmp_path):
    identities, where = create_identities(tmp_path, 3), tmp_path / "run"
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    started = [PROCESSES.Process(target=serve, args=(where, identities, port))]
    for number in range(3):
        started.append(
            PROCESSES.Process(
                target=join, args=(tmp_path / f"c{number}.json", tmp_path / f"home-{number}", number, port)
            )
        )
    for each in started:
        each.start()
    try:
        while not excluded(where):
            started[0].join(0.001)
            assert started[0].is_alive()
        started[0].kill()
        started[0].join()
        started[0] = PROCESSES.Process(target=serve, args=(where, identities, port))
        started[0].start()
        for each in started:
            each.join(90)
        assert [each.exitcode for each in started] == [0, 0, 0, 7]
    finally:
        for each in started:
            each.kill()
    (out,) = excluded_clients(where)
    assert (out["client"], out["round"]) == (CHEAT, 2)
    assert [line["accepted"] for line in read_rounds(where)] == [[0, 1, 2], *[[0, 1]] * 5]
    simulated = runs.simulate(chosen(), 3, tmp_path / "simulated")
    assert read(where)["result"]["parameters_sha256"] == simulated["parameters_sha256"]
    assert excluded_clients(tmp_path / "simulated") == [out]
    other = tmp_path / "home-0" / "0123456789abcdef" / CLIENT_FILE  # of another run
    other.parent.mkdir()
    shutil.copy(tmp_path / "simulated" / CLIENT_FILE, other)
    other.write_text(other.read_text().replace('"round":', '"round":1'))
    report = audit(where, [tmp_path / f"home-{number}" for number in range(3)])
    assert (report.rounds, report.replies, report.client_records, report.steps, report.findings) == (6, 13, 13, 6, ())
    assert (where / FILE).read_bytes() == (tmp_path / "simulated" / FILE).read_bytes()


def test_a_server_without_the_clients_data_refuses_to_audit(tmp_path):
    async def main():
        async with lab(tmp_path, chosen(), create_identities(tmp_path, 3)):
            pass

    with pytest.raises(RunError, match=r"does not have\nhint: add `secure_aggregation` and `auditors`"):
        run(main)
    assert not (tmp_path / "run").exists()
