"""A federation's server and its workers, each in a network namespace, and each in an empty folder.

A worker is `script --worker JOB`. It finds its number, from 0, in WORKER, and its invitation in INVITATION.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from benchmarks.support import labs, network
from benchmarks.support.figures import data_folder, skip
from benchmarks.support.paths import ROOT, python_command
from quorate.core.jsonl import read_lines
from quorate.network.identity import provisioning

SERVER = -1


def require_lab(netlab: str | None, *files: str) -> str:
    """Return the command that lays out a network; skip the benchmark without one, or without its files of data."""
    netlab = netlab or network.command()
    if not netlab:
        skip("slow links need root, iproute2 and the kernel's netem, or --netlab COMMAND")
    data = data_folder()
    if data is None or not all((data / each).exists() for each in files):
        skip(f"needs {' and '.join(files)} in the folder that QUORATE_DATA names")
    return netlab


class Machines:
    """The processes of one run.

    Args:
        jobs: A JSON value for each worker.
        server_rate: That of the server's link, if it is not the workers'.
    """

    def __init__(
        self, netlab: str, script: str, jobs: Sequence[Any], link: labs.Link, server_rate: str | None, stack: ExitStack
    ) -> None:
        self._netlab = netlab
        self._script = script
        self._jobs = jobs
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self._call("up", len(jobs) + 1, "--rate", link.rate, "--delay", link.delay)
        stack.callback(self._call, "down", "--kill")
        if server_rate is not None:
            self._call("set", 0, "--rate", server_rate, "--delay", link.delay)
        (device,) = json.loads(self._call("run", 0, "--", "ip", "-json", "-4", "address", "show", "eth0"))
        provisioning.init(self._folder / "net", hosts=[device["addr_info"][0]["local"]])
        for number in range(len(jobs)):
            provisioning.invite(self._folder / "net", f"w{number}", self._folder / f"w{number}.json")
            if Path(netlab).name != "network.py":
                self._call("set", number + 1, "--closed", 1)

    def _make_command(self, verb: str, *words: object) -> list[str]:
        return [self._netlab, verb, "--lab", "qrented", *map(str, words)]

    def _call(self, *words: Any) -> bytes:
        return subprocess.run(self._make_command(*words), check=True, stdout=subprocess.PIPE).stdout

    def restart(self, number: int) -> None:
        """Kill the process of a worker or of the `SERVER`, if it has one, and start it in an empty folder."""
        if number in self.processes:
            self.processes[number].kill()
            self.processes[number].wait()
        words = [sys.executable, "-m", "quorate", "federation", "serve", "--identity", "../net", "--out", "../run"]
        if number != SERVER:
            words = [*python_command(self._script), "--worker", json.dumps(self._jobs[number])]
        home = Path(tempfile.mkdtemp(prefix="server" if number == SERVER else "worker", dir=self._folder))
        environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT), "QUORATE_DATA": str(data_folder())}
        environment |= {"WORKER": str(number), "INVITATION": f"../w{number}.json"}
        with (home / "output").open("w") as output:
            command = self._make_command("run", number + 1, "--", *words)
            self.processes[number] = subprocess.Popen(command, cwd=home, env=environment, stdout=output)

    def wait_for_server(self) -> None:
        """Wait until the server listens, so that its start is no part of the workers' time."""
        path = self._folder / "run" / "run.json"
        while self.processes[SERVER].poll() is None and not (path.exists() and '"control"' in path.read_text()):
            time.sleep(0.1)

    def read_rounds(self) -> list[Any]:
        """Return the server's record of the rounds."""
        return read_lines(self._folder / "run" / "metrics.jsonl", warn=False)

    def read_step(self) -> int:
        """Return the last step that the server has recorded."""
        return max((each["step"] for each in self.read_rounds()), default=0)

    def read_outputs(self) -> list[list[Any]]:
        """Return the JSON lines of each process that has been a worker."""
        return [read_lines(path, warn=False) for path in self._folder.glob("worker*/output")]

    def finish(self) -> list[Any]:
        """Wait for the workers, and return their lines with a `loss`."""
        if any(each.wait(3600) for number, each in self.processes.items() if number != SERVER):
            raise RuntimeError("a worker has failed")
        results = [line for lines in self.read_outputs() for line in lines if "loss" in line]
        if len({each["loss"] for each in results}) != 1:
            raise RuntimeError(f"the workers have ended with different models: {results}")
        return results


@contextmanager
def start(
    netlab: str, script: str, jobs: Sequence[Any], link: labs.Link, server_rate: str | None = None
) -> Iterator[Machines]:
    """Start the server, and then all workers."""
    with ExitStack() as stack:
        machines = Machines(netlab, script, jobs, link, server_rate, stack)
        machines.restart(SERVER)
        machines.wait_for_server()
        for number in range(len(jobs)):
            machines.restart(number)
        yield machines
