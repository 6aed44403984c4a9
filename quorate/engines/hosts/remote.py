"""The process on each host of a run over ssh: `python -m quorate.engines.hosts.remote`.

It exchanges lines of JSON with the launching machine over standard input and output. When standard input ends, because
the launching machine or the connection is gone, the run writes a checkpoint and stops. Its folder stays; see
`quorate.engines.hosts.kept_run`.

Keys:
    name, versions, seconds, addresses, port, token: the first line: this machine's name, versions and clock, its IPv4
        address on each network interface, the port on which it listens, and the token that it sends to connecting
        peers.
    peers: a request to test connections to other machines, each with its IP, port and token; `errors` is the reply,
        null where it succeeded.
    relay: a request to forward connections between machines that can't connect directly, with `token`, `machines` and
        `third`, as `quorate.engines.hosts.relay` describes them; the reply has the port.
    open: a request to work on the run of this name. The reply has its `folder` here, the names of all kept `runs`,
        whether it is `finished`, and its workers that are still `running`; or the `problem`.
    start: a request to run a recipe as one rank: `name`, `recipe`, the `folder` of the files that it names, `data` and
        `environment`. Without a `recipe`, the run is resumed.
    log, steps, status: lines that the run prints, the steps done, and its exit status at the end.
    stop: a request to stop the run, as Ctrl-C does.
    send: a request for the files of the run's folder that match a pattern: for each a line with `file` and `size`, its
        bytes, and their SHA-256; then `sent`.
    remove: a request to remove a finished run, with the names of the files that were copied; `kept` is the reply.
"""

from __future__ import annotations

import hashlib
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from secrets import token_hex
from typing import Any

from quorate.core.version import VERSION
from quorate.engines.hosts.kept_run import KeptRun
from quorate.engines.hosts.relay import Relay
from quorate.engines.interfaces import interface_address

_TIMEOUT = 2.5  # seconds to connect to another machine; Linux repeats the first packet after one
_GRACE = 600.0  # seconds after which a stopped run is killed; it has a shorter limit of its own
_POLL = 0.5  # seconds between two looks at the steps done


class Machine:
    """Serves the launching machine's requests, and supervises this machine's worker process."""

    def __init__(self) -> None:
        """Create the idle handler of the launching machine's requests, with no worker process or relay yet."""
        self._writing = threading.Lock()
        self._run: subprocess.Popen[str] | None = None
        self._relay: Relay | None = None
        self._kept: KeptRun | None = None
        self._waiting: threading.Thread | None = None

    def serve(self) -> None:
        """Answer requests until standard input ends."""
        with socket.create_server(("0.0.0.0", 0), backlog=128) as listening:
            token = token_hex(8)
            threading.Thread(target=_serve_token, args=(listening, token.encode()), daemon=True).start()
            found = {name: interface_address(name) for _, name in socket.if_nameindex()}
            if len(found) > 1:
                found.pop("lo", None)
            self._send_message(
                name=socket.gethostname(),
                versions={"quorate": VERSION, "torch": _torch_version()},
                seconds=time.time(),
                addresses={name: address for name, address in found.items() if address},
                port=listening.getsockname()[1],
                token=token,
            )
            try:
                for request in _read_requests():
                    if "peers" in request:
                        self._send_message(errors=_probe_peers(request["peers"]))
                    elif "relay" in request:
                        self._send_message(relay=self._start_relay(request["relay"]))
                    elif "open" in request:
                        self._open_run(request["open"])
                    elif "start" in request and self._kept is not None:
                        listening.shutdown(socket.SHUT_RDWR)  # wakes the thread that accepts
                        listening.close()  # the first machine's store takes its port
                        self._start_worker(request["start"], self._kept)
                    elif "stop" in request:
                        self._ask_to_stop()
                    elif "send" in request and self._kept is not None:
                        self._send_files(self._kept.run, request["send"])
                    elif "remove" in request and self._kept is not None:
                        self._send_message(kept=self._kept.remove(request["remove"]))
            finally:
                self._stop()
                if self._relay is not None:
                    self._relay.close()
                if self._kept is not None and self._run is not None:
                    self._kept.remove_if_empty()

    def on_signal(self, number: int, _: object) -> None:
        """Handle a signal: stop the run, whose folder can still be fetched; exit if no run is active."""
        if self._waiting is None or not self._waiting.is_alive():
            sys.exit(128 + number)
        self._ask_to_stop()

    def _send_message(self, **line: Any) -> None:
        """Write one line of JSON to standard output, for the launching machine."""
        with self._writing:
            _write(json.dumps(line).encode() + b"\n")

    def _open_run(self, name: str) -> None:
        """Select the named run, and reply with its description, or with the problem."""
        try:
            self._kept = KeptRun(name)
            self._send_message(**self._kept.describe())
        except (OSError, ValueError, RuntimeError) as error:
            self._send_message(problem=str(error))

    def _start_relay(self, asked: dict[str, Any]) -> int:
        """Start a relay, and return its port."""
        listening = socket.create_server(("0.0.0.0", 0), backlog=128)
        third = asked["third"] and (str(asked["third"][0]), int(asked["third"][1]))
        self._relay = Relay(listening, asked["token"], asked["machines"], third)
        return int(listening.getsockname()[1])

    def _start_worker(self, asked: dict[str, Any], kept: KeptRun) -> None:
        """Start the worker process, and threads that forward its output, progress and exit status."""
        command = [sys.executable, "-m", "quorate", "hosted", str(kept.run)]
        command += ["--data", asked["data"]] if asked["data"] else []
        rank, held = int(asked["environment"]["RANK"]), ExitStack()
        held.enter_context(kept.lock_worker(rank))
        run = self._run = subprocess.Popen(
            command,
            env=os.environ | asked["environment"],
            stdin=subprocess.PIPE,  # it stops when this closes, so also if this process is killed
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
            errors="replace",
            start_new_session=True,
        )
        kept.note_worker(rank, f"process {run.pid} on {socket.gethostname()}")
        assert run.stdin is not None
        with suppress(OSError):  # it has ended, and says why
            print(json.dumps(asked), file=run.stdin, flush=True)

        def wait() -> None:  # not in the threads that write, which block if the connection is silently lost
            """Wait for the worker process to exit, then release the lock on its rank."""
            with held:
                run.wait()

        self._waiting = threading.Thread(target=wait, daemon=True)
        self._waiting.start()
        threading.Thread(target=self._forward_output, args=(run, self._waiting), daemon=True).start()
        threading.Thread(target=self._forward_progress, args=(run, kept.run), daemon=True).start()

    def _forward_output(self, run: subprocess.Popen[str], waiting: threading.Thread) -> None:
        """Forward the worker's standard error line by line, and then its exit status."""
        assert run.stderr is not None
        for line in run.stderr:
            self._send_message(log=line.rstrip("\n"))
        waiting.join()
        self._send_message(status=run.returncode)

    def _forward_progress(self, run: subprocess.Popen[str], folder: Path) -> None:
        """Poll the run's `metrics.jsonl`, and report the latest step whenever it changes."""
        path, last = folder / "metrics.jsonl", 0
        while run.poll() is None:
            time.sleep(_POLL)
            with suppress(OSError, ValueError, IndexError, KeyError):
                with path.open("rb") as file:
                    file.seek(max(0, path.stat().st_size - 4096))
                    step = int(json.loads(file.read().splitlines()[-1])["step"])
                if step != last:
                    last = step
                    self._send_message(steps=step)

    def _send_files(self, folder: Path, pattern: str) -> None:
        """Send the files in `folder` that match `pattern`, each with its size and SHA-256."""
        files = [each for each in folder.glob(pattern) if each.is_file() and not each.is_symlink()]
        files = [each for each in files if each.name != "lock" and each.suffix != ".part"]
        with self._writing:
            for each in sorted(files, key=lambda each: (each.name == "run.json", each)):  # last, as it says "finished"
                with each.open("rb") as file:
                    left, digest = os.fstat(file.fileno()).st_size, hashlib.sha256()
                    _write(json.dumps({"file": each.relative_to(folder).as_posix(), "size": left}).encode() + b"\n")
                    while left:
                        part = file.read(min(left, 1 << 20)) or bytes(min(left, 1 << 20))
                        _write(part)
                        digest.update(part)
                        left -= len(part)
                    _write(digest.digest())
        self._send_message(sent=len(files))

    def _ask_to_stop(self) -> None:
        """Ask the worker to stop, by closing its standard input."""
        if self._run is not None and self._run.stdin is not None:
            with suppress(OSError, RuntimeError):  # a signal may interrupt this very call
                self._run.stdin.close()

    def _stop(self) -> None:
        """Ask the worker to stop, and kill it if it has not exited after the grace period."""
        if self._run is None or self._waiting is None:
            return
        self._ask_to_stop()
        self._waiting.join(_GRACE)
        if self._waiting.is_alive():
            os.killpg(self._run.pid, signal.SIGKILL)
            self._waiting.join()


def _write(content: bytes) -> None:
    """Write to standard output, unless the connection is lost."""
    left = memoryview(content)
    with suppress(OSError):
        while left:
            left = left[os.write(1, left) :]


def _read_requests() -> Iterator[dict[str, Any]]:
    """Yield each complete line of standard input, parsed as JSON."""
    for line in sys.stdin:
        if line.endswith("\n"):  # otherwise the connection was lost in its middle
            yield json.loads(line)


def _serve_token(listening: socket.socket, token: bytes) -> None:
    """Send the token to each connection, to identify this machine: container networks reuse the same addresses."""
    with suppress(OSError):
        while True:
            connection = listening.accept()[0]
            with connection, suppress(OSError):
                connection.sendall(token)


def _probe_peers(peers: dict[str, list[Any]]) -> dict[str, str | None]:
    """Try to connect to each peer in parallel; return an error text for each by name, or None on success."""

    def connection_error(where: list[Any]) -> str | None:
        """Connect to [address, port, token] and check the token; return an error text, or None on success."""
        address, port, token = where
        try:
            with socket.create_connection((str(address), int(port)), timeout=_TIMEOUT) as connection:
                found = connection.recv(len(token), socket.MSG_WAITALL).decode(errors="replace")
                return None if found == token else "another machine has this address"
        except OSError as problem:
            return problem.strerror or str(problem)

    if not peers:
        return {}
    with ThreadPoolExecutor(len(peers)) as threads:
        return dict(zip(peers, threads.map(connection_error, peers.values()), strict=True))


def _torch_version() -> str:
    """Return the installed version of torch without importing it, or "none"."""
    try:
        return version("torch")
    except PackageNotFoundError:
        return "none"


if __name__ == "__main__":
    machine = Machine()
    for each in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(each, machine.on_signal)
    machine.serve()
