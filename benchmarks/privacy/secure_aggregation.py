"""CPU time and traffic of secure aggregation, compared with Flower's SecAgg+.

One round of clients with a million parameters, in memory and on one thread: everything that a protocol computes, but
neither training, quantisation nor a network. `--flower PYTHON`, an interpreter that has flwr, adds Flower's SecAgg+
with the same number of neighbours and the same threshold; contenders alternate, each round in a process of its own.
`--quick` has 20 clients of 100,000 parameters, and one round.

Reading: The figures are those of one round with a million parameters, without training or a network. Flower's SecAgg+
has the same number of neighbours and the same threshold as `pairwise`. The size of an upload is relative to an unmasked
update.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import time
from collections.abc import Mapping

import torch

from benchmarks.support.figures import figure, run
from benchmarks.support.paths import PEERS, python_command
from quorate.core.keys import Signer
from quorate.core.messages import Message, size_in_bytes
from quorate.privacy.secure_aggregation import Participant, SecureAggregation, Steps, T, Upload


class DictVault:
    """Secrets in memory."""

    def __init__(self) -> None:
        self.content: dict[str, bytes] = {}

    def read(self, name: str) -> bytes | None:
        return self.content.get(name)

    def write(self, name: str, content: bytes) -> None:
        self.content[name] = content

    def delete(self, name: str) -> None:
        self.content.pop(name, None)


class Round:
    """Carries a protocol's messages in memory, and counts the CPU time of both sides and the clients' bytes.

    Args:
        lost: this many clients disconnect before they upload.
    """

    def __init__(self, protocol: SecureAggregation, clients: int, parameters: int, lost: int) -> None:
        self.protocol, self.size, self.lost = protocol, clients, lost
        self.words: Message = (torch.empty(parameters, dtype=torch.int32),)
        self.clients = [
            Participant(i, clients, 0, 2, DictVault(), Signer(os.urandom(32)), os.urandom) for i in range(clients)
        ]
        self.server_seconds, self.client_seconds, self.sent = 0.0, 0.0, 0

    def run(self, steps: Steps[T], uploaded: bool = False) -> T:
        replies: dict[int, Mapping[str, Message]] | None = None
        while True:
            began = time.process_time()
            try:
                phase = next(steps) if replies is None else steps.send(replies)
            except StopIteration as end:
                result: T = end.value
                return result
            finally:
                self.server_seconds += time.process_time() - began
            began, replies = time.process_time(), {}
            for client, request in phase.requests.items():
                if not uploaded or client >= self.lost:
                    replies[client] = self.protocol.reply(phase.kind, request, self.words, self.clients[client])
            self.client_seconds += time.process_time() - began
            self.sent += sum(size_in_bytes(message) for reply in replies.values() for message in reply.values())

    def measure(self) -> dict[str, float]:
        _, announcement = self.run(self.protocol.prepare(0, range(self.size), self.size))
        uploads, expected = [], torch.zeros_like(self.words[0])
        for client in range(self.lost, self.size):
            update = torch.randint(-(2**22), 2**22, self.words[0].shape, dtype=torch.int32)
            expected += update
            began = time.process_time()
            message = self.protocol.protect((update,), announcement, self.clients[client])
            self.client_seconds += time.process_time() - began
            self.sent += size_in_bytes(message)
            uploads.append(Upload(client, 0, 1, lambda message=message: message))  # type: ignore[misc]
        (total,) = self.run(self.protocol.recover(uploads, self.words, self.size), uploaded=True)
        if not torch.equal(total, expected):
            raise SystemExit("the sum is wrong")
        return {
            "server CPU s": self.server_seconds,
            "CPU s a client": self.client_seconds / self.size,
            "bytes an update": self.sent / len(uploads),
        }


def made(name: str, neighbors: int | None) -> SecureAggregation:
    """Return a protocol by the name of its file."""
    module = __import__(f"quorate.privacy.secure_aggregation.{name}", fromlist=["_"])
    kind = getattr(module, name.title().replace("_", ""))
    protocol: SecureAggregation = kind(neighbors) if name == "pairwise" else kind()
    return protocol


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("protocols", nargs="*", default=["pairwise", "key_holders"], help="names of files")
    parser.add_argument("--clients", type=int, nargs="+", default=[30, 100])
    parser.add_argument("--parameters", type=int, default=1_000_000)
    parser.add_argument("--neighbors", type=int, help="of `pairwise` and of Flower; by default that of `pairwise`")
    parser.add_argument("--lost", type=int, default=0, help="clients that disconnect before they upload")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--flower", metavar="PYTHON", help="an interpreter that has flwr")
    parser.add_argument("--quick", action="store_true", help="a small round")
    parser.add_argument("--one", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.quick:
        given.clients, given.parameters, given.rounds = [20], 100_000, 1
    if given.one:
        torch.set_num_threads(1)
        protocol = made(given.protocols[0], given.neighbors)
        print(json.dumps(Round(protocol, given.clients[0], given.parameters, given.lost).measure()))
        return
    for clients in given.clients:
        compare(given, clients)


def compare(given: argparse.Namespace, clients: int) -> None:
    """Measure all contenders with a number of clients."""
    size = [str(clients), str(given.parameters)]
    named = ["--one", "--clients", size[0], "--parameters", size[1], "--lost", str(given.lost)]
    named += ["--neighbors", str(given.neighbors)] if given.neighbors else []
    commands = {f"`{name}`": [*python_command(__file__), name, *named] for name in given.protocols}
    if given.flower:
        from quorate.privacy.secure_aggregation.pairwise import Pairwise

        shares, threshold = Pairwise(given.neighbors)._holders_and_threshold(clients)
        peer = str(PEERS / "secagg_plus_peer.py")
        commands["Flower's SecAgg+"] = [given.flower, peer, *size, str(shares), str(threshold), str(given.lost)]
    found: dict[str, list[dict[str, float]]] = {name: [] for name in commands}
    for _ in range(given.rounds):
        for name, command in commands.items():
            env = os.environ | {"OMP_NUM_THREADS": "1"}
            done = subprocess.run(command, env=env, check=True, stdout=subprocess.PIPE, text=True)
            found[name].append(json.loads(done.stdout.splitlines()[-1]))
    for name, rounds in found.items():
        medians = {key: statistics.median(each[key] for each in rounds) for key in rounds[0]}
        place = {"table": "number of clients, protocol", "row": f"{clients}, {name}"}
        facts = {"parameters": given.parameters, "lost": given.lost, "rounds": len(rounds)}
        for column, key in (("server's CPU time", "server CPU s"), ("a client's CPU time", "CPU s a client")):
            figure(f"{clients} clients, {name}: {key}", medians[key], unit="s", column=column, **place, **facts)
        ratio = medians["bytes an update"] / (4 * given.parameters)
        place |= {"column": "relative upload size", "text": f"{ratio:.3f}"}
        figure(f"{clients} clients, {name}: bytes over the plain update", ratio, **place, **facts)


if __name__ == "__main__":
    run(main)
