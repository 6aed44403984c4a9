"""Kills a server of this process at a chosen write or send, and starts it again while its clients keep running.

What SIGKILL leaves behind is the files as the operating system has them, and the messages that were sent. So the kill
copies the server's folder, and drops all later messages. The server that is started again gets the copy: nothing
reaches it that the killed one still had in buffers or queues, or wrote while it was shut down.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import socket
import sqlite3
import threading
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import pytest

from quorate.core.jsonl import Metrics
from quorate.engines.grpc import listener, server
from quorate.engines.grpc.protocol import FROM_SERVERS, End, RequestHeader
from quorate.engines.grpc.stream import ClientStream
from quorate.federated import round_log
from quorate.network.frames import unframe
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.proofs import commitments
from quorate.runs.federation.client import run_client
from quorate.runs.federation.server import run_server
from quorate.runs.open_run import OpenRun


class Point(NamedTuple):
    """The moment before a write or send.

    Args:
        round: of the last request that the server has sent, from 0.
        what: is written or sent.
        count: how often this has happened in the round, from 1.
    """

    round: int
    what: str
    count: int


class CrashLab:
    """One run of a federation.

    Args:
        folder: for the files of server and clients.
        identities: see `create_identities`; they are copied.
        kill_at: None: the run is not disturbed.
    """

    def __init__(self, folder: Path, identities: Path, kill_at: Point | None = None) -> None:
        self.folder, self.disk, self._identities, self._kill_at = folder, folder / "server", identities, kill_at
        self.at_kill = folder / "at-kill"
        """The server's folder as the kill has left it."""
        self.points: list[Point] = []
        """Of the first server, up to its first message that the run has ended."""
        self.requests: list[RequestHeader] = []
        """That have left either server."""
        self.requests_before_kill: list[RequestHeader] = []
        self.log: list[str] = []
        self._counts, self._round, self._lock = Counter(), 0, threading.RLock()
        self._watching = self._dead = False

    async def run(self, recipe, data: list[Path]) -> dict:
        """Return the run's result; each client has one folder of data."""
        shutil.copytree(self._identities, self.disk / "identities")
        self._loop, self._killed = asyncio.get_running_loop(), asyncio.Event()
        with ExitStack() as stack:
            self._instrument(stack.enter_context(pytest.MonkeyPatch.context()))
            reserved = stack.enter_context(socket.socket())  # keeps the port from others; the server may listen on it
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reserved.bind(("127.0.0.1", 0))
            address = f"127.0.0.1:{reserved.getsockname()[1]}"
            async with asyncio.TaskGroup() as tasks:

                def start_clients(port):
                    self._watching = True
                    for number, own in enumerate(data):
                        identity = ClientIdentity.load(self._identities.parent / f"c{number}.json")
                        arguments = replace(identity, addresses=(address,)), recipe, self.folder / f"home-{number}"
                        tasks.create_task(run_client(*arguments, data=own, log=self.log.append, saves_model=False))

                first = asyncio.create_task(self._serve(recipe, address, start_clients))
                killed = asyncio.create_task(self._killed.wait())
                await asyncio.wait({first, killed}, return_when=asyncio.FIRST_COMPLETED)
                killed.cancel()
                if not self._dead:
                    return first.result()
                first.cancel()
                with suppress(asyncio.CancelledError):
                    await first
                shutil.rmtree(self.disk)
                shutil.copytree(self.at_kill, self.disk)
                self._dead = False
                return await self._serve(recipe, address, lambda port: None)

    def _serve(self, recipe, address, on_listening):
        identity = ServerIdentity.load(self.disk / "identities")
        return run_server(self.disk / "run", recipe, identity, address, log=self.log.append, on_listening=on_listening)

    def _reach(self, what: str) -> None:
        """Count a point, and kill the server if it is the chosen one; other threads wait at their next point."""
        with self._lock:
            if not self._watching:
                return
            self._counts[self._round, what] += 1
            self.points.append(Point(self._round, what, self._counts[self._round, what]))
            if self.points[-1] == self._kill_at:
                self._watching, self._dead, self.requests_before_kill = False, True, list(self.requests)
                shutil.copytree(self.disk, self.at_kill, ignore=shutil.ignore_patterns("*-shm"), copy_function=_copy)
                self._loop.call_soon_threadsafe(self._killed.set)

    def _reach_file(self, verb: str, path) -> None:
        if Path(path).is_relative_to(self.disk):
            name = str(Path(path).relative_to(self.disk))
            self._reach(f"{verb} {re.sub(r'[-.][0-9a-f]+(?=[-.]|$)|(?<=/)[0-9]+', '', name)}")

    def _send(self, data: bytes) -> bool:
        """Return whether a message leaves the server."""
        header, _ = unframe(data, FROM_SERVERS)
        with self._lock:
            if isinstance(header, RequestHeader):
                self._round = header.round
            self._reach(f"send {header.kind} {getattr(header, 'what', getattr(header, 'state', ''))}".strip())
            if isinstance(header, End):
                self._watching = False  # a client that ends can't be told again
            if isinstance(header, RequestHeader) and not self._dead:
                self.requests.append(header)
            return not self._dead

    def _instrument(self, patch: pytest.MonkeyPatch) -> None:
        lab, connect, create_stream = self, sqlite3.connect, ClientStream.__init__

        def watch(owner, name, verb, path_of):
            function = getattr(owner, name)

            def watched(*arguments, **more):
                self._reach_file(verb, path_of(*arguments))
                return function(*arguments, **more)

            patch.setattr(owner, name, watched)

        def connect_watched(*arguments, **more):
            database, statements = connect(*arguments, **more), []

            def trace(statement):
                if change := re.match(
                    r"\s*(INSERT|REPLACE|UPDATE|DELETE)( INTO| FROM)? (\w+)( VALUES \('[a-z _]+')?", statement
                ):
                    statements.append(change[0].strip().replace(" VALUES (", " "))
                if statements and (statement == "COMMIT" or not database.in_transaction):
                    self._reach(statements[0])
                    statements.clear()

            database.set_trace_callback(trace)
            return database

        class Context:
            def __init__(self, context):
                self.read, self._write = context.read, context.write

            async def write(self, data):
                if lab._send(data):
                    await self._write(data)

        for name in ("fsync", "fdatasync"):  # which follow the writes of files, and of the ledger
            patch.setattr(os, name, lambda descriptor: None)
            watch(os, name, "sync", lambda descriptor: os.readlink(f"/proc/self/fd/{descriptor}"))
        watch(os, "replace", "rename to", lambda source, target: target)
        watch(os, "unlink", "delete", lambda path: path)
        watch(Metrics, "write", "append to", lambda metrics, line: metrics._file.name)
        for module in (round_log, commitments):
            watch(module, "append_line", "append to", lambda path, text: path)
        patch.setattr(sqlite3, "connect", connect_watched)
        patch.setattr(ClientStream, "__init__", lambda stream, context, on: create_stream(stream, Context(context), on))
        patch.setattr(OpenRun, "diagnose", lambda *arguments: {})  # which takes longer than the run
        patch.setattr(listener, "_GRACE", 0.0)
        patch.setattr(server, "_POLL_SECONDS", 0.002)


def _copy(source: str, target: str) -> None:
    with suppress(FileNotFoundError):  # another thread had begun to rename or delete it
        shutil.copy2(source, target)
