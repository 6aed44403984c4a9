#!/usr/bin/env python3
"""A shaped network on this machine: one network namespace for each rank, joined by a bridge, with rates and delays.

    network.py up 4 --rate 100mbit --delay 1ms      rate of each rank and direction; delay one way between two ranks
    network.py set 3 --rate 10mbit                  change a rank's link; `all` changes all
    network.py each -- COMMAND                      run a command as every rank, with torchrun's environment
    network.py run 0 -- COMMAND                     run a command as one rank
    network.py down

Needs root, `ip` and `tc` (iproute2), and the kernel's `netem`. Where the kernel lacks it, another tool with the same
commands, `netlab`, is used if it is on the PATH.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

_PORT = 29500
_QUEUE = 10_000  # packets, more than any rate and delay here keep on their way


def command() -> str | None:
    """Return the command that lays out a shaped network here; None if there is none."""
    if os.geteuid() != 0 or shutil.which("ip") is None:
        return None
    if _has_netem():
        return str(Path(__file__).resolve())
    return shutil.which("netlab")


def _has_netem() -> bool:
    """Return whether the kernel can delay packets, by trying it in a namespace of its own."""
    name = f"qprobe-{os.getpid()}"
    if _call("ip", "netns", "add", name) != 0:
        return False
    try:
        return _call(*_within(name), "tc", "qdisc", "add", "dev", "lo", "root", "netem", "delay", "1ms") == 0
    finally:
        _call("ip", "netns", "del", name)


def _within(namespace: str) -> list[str]:
    return ["ip", "netns", "exec", namespace]


def _call(*words: str) -> int:
    return subprocess.run(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=False).returncode


def _do(*words: str) -> None:
    subprocess.run(words, check=True)


class Lab:
    """A bridge in a namespace of its own, and a namespace `NAME-RANK` for each rank.

    Args:
        name: of all namespaces, so that several labs may exist at once.
    """

    def __init__(self, name: str) -> None:
        self._name, self._switch = f"q{name}", f"q{name}-switch"

    def _of(self, rank: int) -> str:
        return f"{self._name}-{rank}"

    @property
    def ranks(self) -> int:
        """Their number."""
        listed = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True).stdout.split()
        return sum(each.startswith(f"{self._name}-") and each != self._switch for each in listed)

    def up(self, size: int, rate: str | None, delay: str | None) -> None:
        """Lay out the network; one of that name is replaced."""
        self.down()
        _do("ip", "netns", "add", self._switch)
        switch = _within(self._switch)
        _do(*switch, "ip", "link", "add", "bridge", "type", "bridge")
        _do(*switch, "ip", "link", "set", "bridge", "up")
        for rank in range(size):
            own = self._of(rank)
            _do("ip", "netns", "add", own)
            _do(*switch, "ip", "link", "add", f"port{rank}", "type", "veth", "peer", "name", "eth0", "netns", own)
            _do(*switch, "ip", "link", "set", f"port{rank}", "master", "bridge", "up")
            _do(*_within(own), "ip", "address", "add", f"10.78.0.{rank + 1}/24", "dev", "eth0")
            for device in ("lo", "eth0"):
                _do(*_within(own), "ip", "link", "set", device, "up")
            self.shape(rank, rate, delay)

    def shape(self, rank: int, rate: str | None, delay: str | None) -> None:
        """Give a rank's link a rate in both directions, and what it receives a delay."""
        both = ((self._of(rank), "eth0", None), (self._switch, f"port{rank}", delay))
        for namespace, device, late in both:
            words = [*(["delay", late] if late else []), *(["rate", rate] if rate else [])]
            if words:
                qdisc = ["tc", "qdisc", "replace", "dev", device, "root", "netem", "limit", str(_QUEUE), *words]
                _do(*_within(namespace), *qdisc)

    def each(self, words: list[str]) -> int:
        """Run a command as every rank; return 0 if all did."""
        size = self.ranks
        common = {"WORLD_SIZE": str(size), "MASTER_ADDR": "10.78.0.1", "MASTER_PORT": str(_PORT)}
        common |= {"GLOO_SOCKET_IFNAME": "eth0", "TP_SOCKET_IFNAME": "eth0", "LOCAL_RANK": "0"}
        started = [
            subprocess.Popen([*_within(self._of(rank)), *words], env=os.environ | common | {"RANK": str(rank)})
            for rank in range(size)
        ]
        try:
            return max(process.wait() for process in started)
        finally:
            for process in started:
                if process.poll() is None:
                    process.kill()

    def run(self, rank: int, words: list[str]) -> None:
        """Become a command, as one rank; signals to this process reach it."""
        command = [*_within(self._of(rank)), *words]
        os.execvp(command[0], command)

    def down(self) -> None:
        """End what still runs in the namespaces, and remove them."""
        for namespace in (*(self._of(rank) for rank in range(self.ranks)), self._switch):
            found = subprocess.run(["ip", "netns", "pids", namespace], capture_output=True, text=True, check=False)
            for pid in found.stdout.split():
                with suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
            _call("ip", "netns", "del", namespace)


def main() -> None:
    """Carry out a command."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    verbs = parser.add_subparsers(dest="verb", required=True)
    up, change, each, one, down = (verbs.add_parser(verb) for verb in ("up", "set", "each", "run", "down"))
    up.add_argument("size", type=int)
    change.add_argument("rank", help="a number, or `all`")
    for verb in (up, change):
        verb.add_argument("--rate", help="e.g. 100mbit")
        verb.add_argument("--delay", help="e.g. 1ms")
    each.add_argument("--raw", action="store_true", help="accepted, since output is never changed")
    one.add_argument("rank", type=int)
    for verb in (each, one):
        verb.add_argument("words", nargs=argparse.REMAINDER, metavar="-- COMMAND")
    down.add_argument("--kill", action="store_true", help="accepted, since processes are always ended")
    for verb in (up, change, each, one, down):
        verb.add_argument("--lab", default="lab", help="name of the network")
    options = parser.parse_args()
    lab = Lab(options.lab)
    if options.verb == "up":
        lab.up(options.size, options.rate, options.delay)
    elif options.verb == "set":
        ranks = range(lab.ranks) if options.rank == "all" else [int(options.rank)]
        for rank in ranks:
            lab.shape(rank, options.rate, options.delay)
    elif options.verb in ("each", "run"):
        words = options.words[1:] if options.words[:1] == ["--"] else options.words
        sys.exit(lab.each(words) if options.verb == "each" else lab.run(options.rank, words))
    else:
        lab.down()


if __name__ == "__main__":
    main()
