"""Connects to machines with the user's own ssh, checks that they reach each other, and runs one rank on each."""

from __future__ import annotations

import hashlib
import json
import os
import queue
import re
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import combinations
from pathlib import Path
from secrets import token_hex
from typing import Any

from quorate.core.errors import RecipeError, RunError
from quorate.core.stop_signals import EXIT_STATUSES
from quorate.core.version import VERSION
from quorate.engines.hosts.relay import VARIABLE

Log = Callable[[str], None]
HERE = ("localhost", "127.0.0.1")
"""Names of this machine, which needs no ssh."""
_NAME = re.compile(r"[A-Za-z0-9_][\w.@:\[\]-]*")  # never an option of ssh
_CONNECTS = 5  # seconds to connect by ssh
_STARTS = 30.0  # seconds in which Python starts on a slow machine
_CLOSES = 5.0  # seconds for the remote process to exit; a run that is still stopping does not need the connection
_ALIVE = 30  # seconds between two of ssh's tests of a connection, of which three may fail
_ANSWERS = 10.0  # seconds for a machine to test its connections to all others
_CLOCKS = 5.0  # seconds by which clocks may differ without a log line
_SIZE = 1 << 44  # bytes of a file
_BEGINS = "quorate begins"  # on standard error, after what the login shell has printed


def login_command(python: str) -> str:
    """Return the command that starts `quorate.engines.hosts.remote` with this Python, or else with `python3`.

    The user's login shell reads it, and sh, csh and fish all quote differently. So it only starts `sh`, with a script
    that has no character with a meaning in single quotes: those of the path are octal escapes of `printf`.
    """
    path = re.sub(rb"[^\w/.]", lambda found: b"\\%03o" % found[0][0], os.fsencode(python)).decode()
    return (
        f'exec sh -c \'echo {_BEGINS} >&2; p=$(printf "{path}"); [ -x "$p" ] || p=python3;'
        ' exec "$p" -m quorate.engines.hosts.remote\''
    )


def _parse_line(line: bytes) -> dict[str, Any] | None:
    """Return the JSON object at the end of a line; None if the line has only output of a login script."""
    for start in re.finditer(rb'\{"', line):
        with suppress(ValueError):
            return dict(json.loads(line[start.start() :]))
    return None


class Host:
    """A connection to the `quorate.engines.hosts.remote` process on one machine, which may be this machine.

    Args:
        name: the machine's name for ssh.
    """

    def __init__(self, name: str) -> None:
        """Start the helper process on the named machine, over ssh unless it is local, and read its output."""
        self.name = name
        options = ["-o", "BatchMode=yes", "-o", f"ConnectTimeout={_CONNECTS}", "-o", f"ServerAliveInterval={_ALIVE}"]
        ssh = ["ssh", "-T", *options, "--", name, login_command(sys.executable)]
        command = [sys.executable, "-m", "quorate.engines.hosts.remote"] if name in HERE else ssh
        try:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                start_new_session=True,  # Ctrl-C here stops the run there, not the connection
            )
        except FileNotFoundError as error:
            raise RunError("--hosts needs `ssh`, which this machine lacks", "install OpenSSH's client") from error
        self._lines: queue.Queue[dict[str, Any] | None] = queue.Queue()
        self._errors: list[str] = []
        self._into: Path | None = None
        self._failure: RunError | None = None
        self._readers = [threading.Thread(target=each, daemon=True) for each in (self._read_output, self._read_errors)]
        for each in self._readers:
            each.start()
        self.facts: dict[str, Any] = {}

    def _read_output(self) -> None:
        """Read the remote process's output: queue its JSON messages, and write the files that it sends to disk."""
        output = self._process.stdout
        assert output is not None
        greeted = False
        try:
            while line := output.readline():
                found = _parse_line(line)
                if found is None or not (greeted := greeted or {"versions", "token"} <= found.keys()):
                    continue
                if "file" in found and self._into is not None:
                    self._receive_file(self._into, str(found["file"]), int(found["size"]))
                else:
                    self._lines.put(found)
        except (ValueError, OSError) as error:
            self._failure = RunError(f"the run's folder can't be copied from `{self.name}`: {error}")
        finally:
            self._lines.put(None)

    def _receive_file(self, folder: Path, name: str, size: int) -> None:
        """Receive a file, verify its SHA-256, and move it into `folder` atomically."""
        path, source, digest = (folder / name).resolve(), self._process.stdout, hashlib.sha256()
        if not path.is_relative_to(folder.resolve()) or not 0 <= size < _SIZE:
            raise ValueError(f"`{name}` is not a valid file of a run")
        path.parent.mkdir(parents=True, exist_ok=True)
        assert source is not None
        partial = path.with_name(f".{path.name}.part")
        try:
            with partial.open("wb") as file:
                while size and (part := source.read(min(size, 1 << 20))):
                    file.write(part)
                    digest.update(part)
                    size -= len(part)
                file.flush()
                os.fsync(file.fileno())
            if source.read(digest.digest_size) != digest.digest():
                raise ValueError(f"`{name}` has arrived incomplete or corrupted")
            partial.replace(path)
        finally:
            partial.unlink(missing_ok=True)

    def _read_errors(self) -> None:
        """Read the remote process's standard error, keeping only the last lines after its start marker."""
        assert self._process.stderr is not None
        for line in self._process.stderr:
            text = line.decode(errors="replace").rstrip()
            self._errors = [] if text.endswith(_BEGINS) else [*self._errors[-20:], text]

    def send_request(self, **request: Any) -> None:
        """Send the remote process a request as one line of JSON, without waiting for a reply."""
        assert self._process.stdin is not None
        with suppress(OSError):  # the lost connection shows where an answer is awaited
            self._process.stdin.write(json.dumps(request).encode() + b"\n")
            self._process.stdin.flush()

    def read_message(self, timeout: float | None) -> dict[str, Any]:
        """Return the next JSON message from the remote process.

        Raises:
            RunError: if the machine can't be reached, or does not answer in time.
        """
        try:
            found = self._lines.get(timeout=timeout)
        except queue.Empty:
            raise RunError(f"`{self.name}` does not answer within {timeout:g} seconds", self._hint) from None
        if found is None:
            self._lines.put(None)  # for later calls
            raise self._failure or self._lost_connection_error()
        return found

    @property
    def _hint(self) -> str:
        """The hint on passwordless ssh that is shown with connection errors."""
        return f"`ssh {self.name}` has to work without a password; `ssh-copy-id {self.name}` sets that up"

    def _lost_connection_error(self) -> RunError:
        """Build the error for a lost connection from the remote process's last line on standard error."""
        self._readers[1].join(1.0)
        said = next((line for line in reversed(self._errors) if line.strip()), "the connection is lost")
        if "No module named" in said:
            return RunError(
                f"`{self.name}` has no Quorate {VERSION}: {said}",
                f"install it there, ideally at the same path: {sys.prefix}",
            )
        return RunError(f"`{self.name}` can't be used: {said[:300]}", self._hint)

    def request(self, reply: Sequence[str], timeout: float | None, **request: Any) -> dict[str, Any]:
        """Send a request, and return the next message that has one of the keys in `reply`.

        It raises the same errors as `read_message`.
        """
        self.send_request(**request)
        while not (found := self.read_message(timeout)).keys() & reply:
            pass
        return found

    def open_run(self, name: str) -> dict[str, Any]:
        """Select the named run on the machine, and return a description of what is stored there for it.

        Raises:
            RunError: if the machine can't store runs.
        """
        found = self.request(("folder", "problem"), _STARTS, open=name)
        if "problem" in found:
            raise RunError(
                f"`{self.name}` can't keep the run: {found['problem']}", "set XDG_STATE_HOME there to a writable folder"
            )
        self.facts["kept"] = found
        return found

    def fetch(self, folder: Path, pattern: str = "**/*") -> None:
        """Copy the files that match `pattern` from the remote run folder into `folder`."""
        self._into = folder
        self.request(("sent",), None, send=pattern)

    def remove_run(self, copied: Sequence[str]) -> list[str]:
        """Delete a finished run on the machine; see `quorate.engines.hosts.kept_run.KeptRun.remove`."""
        return list(self.request(("kept",), _STARTS, remove=copied)["kept"])

    def close(self) -> None:
        """Close the connection, which makes the remote process stop its run and exit."""
        assert self._process.stdin is not None
        with suppress(OSError):
            self._process.stdin.close()
        try:
            self._process.wait(_CLOSES if self.facts else 1.0)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        for reader in self._readers:
            reader.join(1.0)
        for pipe, reader in zip((self._process.stdout, self._process.stderr), self._readers, strict=True):
            if pipe is not None and not reader.is_alive():  # a job of a login script may keep it open
                pipe.close()


@contextmanager
def connect_hosts(names: Sequence[str], log: Log) -> Iterator[list[Host]]:
    """Connect to machines, compare their versions and clocks, and check that they can reach each other.

    Yields:
        The machines in rank order; the first can reach all others. `facts["address"]` and `facts["interface"]` are the
        address and interface at which the others reach each machine.

    Raises:
        RecipeError: for a name that ssh could not take.
        RunError: naming the machines that can't be used, or the pairs that can't meet.
    """
    for name in names:
        if not _NAME.fullmatch(name):
            raise RecipeError(f"`{name}` is not a valid machine name", "--hosts office1,user@office2")
    if len(set(names)) < len(names) or len(names) < 2:
        raise RecipeError(f"--hosts takes two machines or more, each once; got {', '.join(names)}", "--hosts one,two")
    hosts: list[Host] = []
    try:
        hosts.extend(map(Host, names))
        until = time.monotonic() + _STARTS
        for host in hosts:
            host.facts = host.read_message(max(0.1, until - time.monotonic()))
            host.facts["ahead"] = host.facts["seconds"] - time.time()
        _check_versions_and_clocks(hosts, log)
        hosts = _choose_addresses(hosts)
        _start_relays(hosts, log)
        yield hosts
    finally:
        threads = [threading.Thread(target=host.close) for host in hosts]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()


def _check_versions_and_clocks(hosts: Sequence[Host], log: Log) -> None:
    """Raise if a machine has a different Quorate version; log differences in torch versions and clocks."""
    for host in hosts:
        found = host.facts["versions"]
        if found["quorate"] != VERSION:
            raise RunError(
                f"`{host.name}` has Quorate {found['quorate']}, this machine {VERSION}", "install the same version"
            )
    torches = {host.name: host.facts["versions"]["torch"] for host in hosts}
    if len(set(torches.values())) > 1:
        text = ", ".join(f"{name} {version}" for name, version in torches.items())
        log(f"the machines have different versions of torch, so that the last bits may differ: {text}")
    clocks = [host.facts["ahead"] for host in hosts]
    if max(clocks) - min(clocks) > _CLOCKS:
        text = ", ".join(f"{host.name} {host.facts['ahead']:+.0f} s" for host in hosts)
        log(f"the clocks differ, so timestamps in the logs will too: {text}")


def _choose_addresses(hosts: list[Host]) -> list[Host]:
    """Test the connections between all machines, and choose for each the address that most others can reach.

    Returns:
        The machines, starting with one that can connect to all others. `facts["unreachable"]` lists the machines that
        each one has no direct connection with.

    Raises:
        RunError: if no machine can connect to all others; it names the pairs that fail.
    """
    places = {
        f"{host.name} {interface}": (host, interface, address)
        for host in hosts
        for interface, address in host.facts["addresses"].items()
    }
    for host in hosts:
        if not host.facts["addresses"]:
            raise RunError(f"`{host.name}` has no network with an IPv4 address")
        peers = {key: (at, to.facts) for key, (to, _, at) in places.items() if to is not host}
        host.send_request(peers={key: [at, facts["port"], facts["token"]] for key, (at, facts) in peers.items()})
    errors = {host.name: host.read_message(_ANSWERS)["errors"] for host in hosts}
    broken: list[str] = []
    for host in hosts:
        others = [other for other in hosts if other is not host]

        def hosts_that_failed(key: str, others: Sequence[Host] = others) -> list[Host]:
            """Return the other hosts that could not connect to the address with this key."""
            return [other for other in others if errors[other.name][key] is not None]

        own = [key for key, (of, _, _) in places.items() if of is host]
        best = min(own, key=lambda key: len(hosts_that_failed(key)))
        _, host.facts["interface"], host.facts["address"] = places[best]
        host.facts["unreachable"] = hosts_that_failed(best)
        broken += [
            f"`{other.name}` can't connect to `{host.name}` ({host.facts['address']}): {errors[other.name][best]}"
            for other in hosts_that_failed(best)
        ]
    for host in hosts:
        host.facts["unreachable"] += [
            each for each in hosts if host in each.facts["unreachable"] and each not in host.facts["unreachable"]
        ]
    first = next((host for host in hosts if not host.facts["unreachable"]), None)
    if first is None:
        raise RunError(
            "; ".join(broken), "allow TCP connections between these machines, on all ports, or leave one out"
        )
    return [first, *(host for host in hosts if host is not first)] if broken else hosts


def _start_relays(hosts: Sequence[Host], log: Log) -> None:
    """Start relays, so that machines which can't connect directly communicate through the first machine."""
    first, token = hosts[0], token_hex(16)
    concerned = [host for host in hosts if host.facts["unreachable"]]
    addresses, third = [host.facts["address"] for host in hosts], None
    for host in hosts if concerned else ():  # also those without detours, as all ranks test their connections or none
        host.send_request(relay={"token": token, "machines": addresses, "third": third})
        port = host.read_message(_ANSWERS)["relay"]
        third = third or [first.facts["address"], port]
        unreachable = [each.facts["address"] for each in host.facts["unreachable"]]
        host.facts["detours"] = {
            "own": host.facts["address"],
            "unreachable": unreachable,
            "relay": port,
            "token": token,
        }
    pairs = [(a, b) for a, b in combinations(concerned, 2) if b in a.facts["unreachable"]]
    for a, b in pairs:
        log(f"`{a.name}` and `{b.name}` can't connect directly: their messages go through `{first.name}`")


def run(
    hosts: Sequence[Host],
    recipe: Mapping[str, str | None],
    out: Path,
    steps: Callable[[int], None],
    log: Log = lambda text: None,
) -> None:
    """Run a recipe with one rank on each machine, and copy the run's folder from the first one.

    Args:
        hosts: the connected machines; those on which `Host.open_run` was not called get a new run name.
        recipe: a mapping with the recipe's `name`, its text as `recipe`, the `folder` of the files that it names, which
            must be at the same path on all machines, and `data`, the folder of data sets on each machine (None: taken
            from its environment). Without a text, the run stored on the machines is resumed.
        out: the local run folder, which is also filled if the run fails or is stopped.
        steps: callback that receives the number of completed steps.
        log: callback for each line that the first worker has printed, unless the run has failed.

    Raises:
        KeyboardInterrupt: after a signal here or to a worker, once the workers have ended.
        RunError: if the run fails; it contains the machines' last output.
    """
    name = f"run-{token_hex(4)}"
    for host in hosts:
        if "kept" not in host.facts:
            host.open_run(name)
    first, size = hosts[0], len(hosts)
    for rank, host in enumerate(hosts):
        environment = {
            "RANK": rank,
            "WORLD_SIZE": size,
            "LOCAL_RANK": 0,
            "LOCAL_WORLD_SIZE": 1,
            "MASTER_ADDR": first.facts["address"],
            "MASTER_PORT": first.facts["port"],
            "GLOO_SOCKET_IFNAME": host.facts["interface"],
            **({VARIABLE: json.dumps(host.facts["detours"])} if "detours" in host.facts else {}),
        }
        texts = {key: str(value) for key, value in environment.items()}
        host.send_request(start={**recipe, "environment": texts})
    said, stop = _wait_for_ranks(hosts, steps)
    failed = {name: lines for name, (status, lines) in said.items() if status and not _is_stopped(status)}
    if not failed:
        for line in said[first.name][1]:
            with suppress(OSError):  # after SIGHUP, the terminal is gone
                log(line)
    try:
        first.fetch(out)
        first.facts["fetched"] = True
    except RunError:
        if stop is None:
            raise
    if stop is not None:
        raise stop
    if failed:
        errors = dict.fromkeys(line for lines in failed.values() for line in lines[-4:])
        raise RunError("\n".join(errors) or f"the run has failed on {', '.join(failed)}")
    if any(status for status, _ in said.values()):
        raise KeyboardInterrupt


def _is_stopped(status: int) -> bool:
    """Return whether SIGTERM, SIGHUP or SIGINT has ended a worker, in its training or before."""
    return status in EXIT_STATUSES or 128 - status in EXIT_STATUSES


def _wait_for_ranks(
    hosts: Sequence[Host], steps: Callable[[int], None]
) -> tuple[dict[str, tuple[int, list[str]]], BaseException | None]:
    """Wait for all ranks to exit; a signal to this process asks them to stop.

    Returns:
        Each host's exit status and output lines, and the exception raised by a signal to this process, if any.
    """
    said = {host.name: list[str]() for host in hosts}
    ended = dict[str, int]()

    def follow_host(host: Host) -> None:
        """Collect one host's log lines and progress until its rank exits."""
        try:
            while host.name not in ended:
                line = host.read_message(None)
                if "log" in line:
                    said[host.name].append(str(line["log"]))
                elif "steps" in line and host is hosts[0]:
                    with suppress(OSError):  # after SIGHUP, the terminal is gone
                        steps(int(line["steps"]))
                elif "status" in line:
                    ended[host.name] = int(line["status"])
        except RunError as error:
            said[host.name].append(error.problem)
            ended[host.name] = 1

    threads = [threading.Thread(target=follow_host, args=(host,), daemon=True) for host in hosts]
    for thread in threads:
        thread.start()
    stop: BaseException | None = None
    while True:
        try:
            while any(thread.is_alive() for thread in threads):
                time.sleep(0.1)
            return {name: (ended[name], lines) for name, lines in said.items()}, stop
        except (KeyboardInterrupt, SystemExit) as error:
            if stop is not None:
                raise
            stop = error
            for host in hosts:
                host.send_request(stop=True)
