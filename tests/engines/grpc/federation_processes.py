"""A server and clients that run in processes of their own, so that tests can kill them."""

from __future__ import annotations

import asyncio
import ctypes
import multiprocessing
import signal
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.runs.federation.client import run_client
from quorate.runs.federation.server import run_server
from quorate.runs.recipe.recipe import Recipe, parse
from tests.engines.federation_lab import RECIPE

PROCESSES = multiprocessing.get_context("spawn")
ROUNDS = 10
MORE = """
[[codec]]
name = "error_feedback"
[[codec]]
name = "top_k"
ratio = 0.2
"""


def chosen() -> Recipe:
    """Return a recipe whose result changes if an update or a client's memory is lost, or an update is used twice."""
    text = RECIPE.replace("rounds = 3", f"rounds = {ROUNDS}").replace("quorum = 2", "quorum = 3")
    text = text.replace("absence = 0.4", "absence = 40.0").replace("patience = 5.0", "patience = 40.0")
    return parse(
        text.replace("[optimizer]", f"{MORE}[optimizer]").replace("reconnect_grace = 20.0", ""), "federation", Path()
    )


def serve(recipe: Callable[[], Recipe], where: Path, identities: Path, port: int) -> None:
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)
    asyncio.run(run_server(where, recipe(), ServerIdentity.load(identities), f"127.0.0.1:{port}"))


def join(recipe: Callable[[], Recipe], bundle: Path, home: Path, number: int, port: int) -> None:
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)
    identity = replace(ClientIdentity.load(bundle), addresses=(f"127.0.0.1:{port}",))
    asyncio.run(run_client(identity, recipe(), home, part=(number, 3), give_up=60))


def lines(where: Path) -> int:
    path = where / "rounds.jsonl"
    return len(path.read_text().splitlines()) if path.exists() else 0
