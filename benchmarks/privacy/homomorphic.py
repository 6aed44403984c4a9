"""CPU time and traffic of homomorphically encrypted aggregation.

10 clients, 10^6 parameters as int32 words each, 3 of 5 key holders needed, and one lost while it decrypts. Each role's
processor time and bytes are measured with SEAL, and with OpenFHE if a Python has it, beside

- masks: streams of AES-256 that a client adds for each of 5 key holders, and that holders add up for the server;
- TenSEAL with one key, whose owner can decrypt each update.

Processor time includes the helper process of OpenFHE. A full run takes about 3 minutes and 3 GB of memory; `--quick`
has 10^5 parameters.

Reading: The figures are those of one round with ten clients, five key holders and a million parameters.

The last two rows are for comparison. "Masks" are ordinary secure aggregation, without its key exchange. TenSEAL has a
single key, so it protects less: the key's owner can decrypt each client's update.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch

from benchmarks.support.figures import figure, run, skip
from benchmarks.support.paths import PEERS
from quorate.core.errors import QuorateError
from quorate.core.keys import Signer
from quorate.core.messages import Message, size_in_bytes
from quorate.privacy.homomorphic.helper_process import HelperProcess, connect
from quorate.privacy.secure_aggregation import Participant, Steps, Upload, Words
from quorate.privacy.secure_aggregation.common.masks import add_mask
from quorate.privacy.secure_aggregation.homomorphic import Homomorphic

CLIENTS, HOLDERS, THRESHOLD = 10, 5, 3
LOST = 1  # the holder that is lost when it should decrypt
COLUMNS = {
    "clients": "a client's CPU time",
    "server": "server's CPU time",
    "holders": "key holders' CPU time",
    "from clients": "a client's upload",
    "to holders": "sent to key holders",
}
"""Of the table, by role."""


class Vault(dict[str, bytes]):
    """A vault in memory."""

    def read(self, name: str) -> bytes | None:
        return self.get(name)

    def write(self, name: str, content: bytes) -> None:
        self[name] = content

    def delete(self, name: str) -> None:
        self.pop(name, None)


class Meter:
    """Processor seconds and bytes by role."""

    def __init__(self, protocol: Homomorphic) -> None:
        call = connect(protocol.python) if protocol.uses_openfhe else None
        self._stat = Path(f"/proc/{call.pid}/stat") if isinstance(call, HelperProcess) else None
        self.seconds, self.sent = Counter[str](), Counter[str]()

    def now(self) -> float:
        """Return the processor time of this process and the helper process."""
        if self._stat is None:
            return time.process_time()
        fields = self._stat.read_text().rpartition(")")[2].split()
        return time.process_time() + (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    @contextmanager
    def role(self, name: str) -> Iterator[None]:
        start = self.now()
        yield
        self.seconds[name] += self.now() - start

    def count(self, name: str, messages: Mapping[str, Message]) -> None:
        self.sent[name] += sum(map(size_in_bytes, messages.values()))


def carry_out(steps: Steps[Any], reply: Callable[..., Any], meter: Meter, lost: int | None) -> Any:
    """Carry out the server's requests; one client is lost when it should decrypt."""
    replies: dict[int, Any] | None = None
    while True:
        try:
            with meter.role("server"):
                phase = steps.send(replies)  # type: ignore[arg-type]
        except StopIteration as end:
            return end.value
        replies = {}
        for client, request in phase.requests.items():
            meter.count("to holders", request)
            if phase.kind == "sum" and client == lost:
                continue
            with meter.role("holders"):
                replies[client] = reply(phase.kind, request, client)
            meter.count("from holders", replies[client])


def encrypted(updates: list[Words], protocol: Homomorphic) -> None:
    """Measure a round with encryption."""
    like, size = updates[0], len(updates)
    scheme = "OpenFHE, threshold keys" if protocol.uses_openfhe else "SEAL, encrypted shares"
    protocol.check(size, size, size)
    clients = [Participant(n, size, 0, size, Vault(), Signer(os.urandom(32)), os.urandom) for n in range(size)]

    def reply(kind: str, request: Mapping[str, Message], client: int) -> Mapping[str, Message]:
        return protocol.reply(kind, request, like, clients[client])

    meter = Meter(protocol)
    _, announcement = carry_out(protocol.prepare(0, range(size), size), reply, meter, None)
    report(scheme, "set-up", meter, 1)
    meter, uploads = Meter(protocol), []
    start = time.perf_counter()
    for client, words in zip(clients, updates, strict=True):
        with meter.role("clients"):
            message = protocol.protect(words, announcement, client)
        meter.count("from clients", {"": message})
        uploads.append(Upload(client.number, 0, 1, lambda message=message: message))  # type: ignore[misc]
    found = carry_out(protocol.recover(uploads, like, size), reply, meter, LOST)
    report(scheme, "round", meter, size, wall_seconds=round(time.perf_counter() - start, 1))
    expected = sum(words[0].long() for words in updates).to(torch.int32)  # type: ignore[union-attr]
    figure(f"{scheme}: the sum is the plain fixed-point sum", float(torch.equal(found[0], expected)), 1.0)


def cell(scheme: str, role: str) -> dict[str, str]:
    """Return the place of a role's figure in the table; none if it is not shown."""
    return {"table": "scheme", "row": scheme, "column": COLUMNS[role]} if role in COLUMNS else {}


def report(scheme: str, what: str, meter: Meter, clients: int, **more: Any) -> None:
    """Print what each role needs; a client's figures are those of one."""
    for role, seconds in meter.seconds.items():
        value = round(seconds / (clients if role == "clients" else 1), 3)
        place = cell(scheme, role) if what == "round" else {}
        unit = "s in all" if role == "holders" else "s"
        figure(f"{scheme}, {what}: processor seconds, {role}", value, unit=unit, **place, **more)
    for role, sent in meter.sent.items():
        value = round(sent / 1e6 / (clients if role == "from clients" else 1), 2)
        place = cell(scheme, role) if what == "round" else {}
        figure(f"{scheme}, {what}: megabytes {role}", value, unit="MB", **place)


def masked(updates: list[Words]) -> None:
    """Measure the same sum with masks, without their keys."""
    keys = [[os.urandom(32) for _ in range(HOLDERS)] for _ in updates]
    clock, seconds = time.process_time, Counter[str]()
    total = torch.zeros_like(updates[0][0])
    for words, own in zip(updates, keys, strict=True):
        upload, start = words[0].clone(), clock()
        for key in own:
            add_mask((upload,), key)
        seconds["clients"] += (clock() - start) / len(updates)
        start = clock()
        total += upload
        seconds["server"] += clock() - start
    for holder in range(HOLDERS):
        start, mask = clock(), torch.zeros_like(total)
        for own in keys:
            add_mask((mask,), own[holder])
        seconds["holders"] += (clock() - start) / HOLDERS
        start = clock()
        total -= mask
        seconds["server"] += clock() - start
    assert torch.equal(total, sum(words[0].long() for words in updates).to(torch.int32))  # type: ignore[union-attr]
    for role, spent in seconds.items():
        unit = "s each" if role == "holders" else "s"
        figure(f"masks: processor seconds, {role}", round(spent, 4), unit=unit, **cell("masks", role))
    sent = total.numel() * total.element_size() / 1e6
    figure("masks: megabytes from clients", sent, unit="MB", **cell("masks", "from clients"))


def with_tenseal(python: str, parameters: int) -> None:
    """Measure the same sum with one key of TenSEAL, in another process."""
    command = [python, str(PEERS / "tenseal_peer.py"), str(CLIENTS), str(parameters)]
    found = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    name, roles = "TenSEAL, one key", {"client": "clients", "server": "server", "decryption": "holders"}
    for role, seconds in found["cpu_seconds"].items():
        place = cell(name, roles[role])
        figure(f"{name}: processor seconds, {role}", round(seconds, 3), unit="s", exact=found["exact"], **place)
    sent = round(found["upload_bytes"] / 1e6, 2)
    figure(f"{name}: megabytes from one client", sent, unit="MB", **cell(name, "from clients"))


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--quick", action="store_true", help="10^5 parameters")
    options.add_argument("--python", help="interpreter that has openfhe")
    options.add_argument("--tenseal", default=sys.executable, help="interpreter that has tenseal")
    chosen = options.parse_args()
    torch.set_num_threads(1)  # threads that wait for each other would count as work
    parameters = 10**5 if chosen.quick else 10**6
    updates: list[Words] = [(torch.randint(-(2**31), 2**31, (parameters,), dtype=torch.int32),) for _ in range(CLIENTS)]
    seal = Homomorphic(HOLDERS, THRESHOLD, library="seal")
    openfhe = Homomorphic(HOLDERS, THRESHOLD, chosen.python, "openfhe")
    try:
        seal.require_installed()
    except QuorateError as error:
        skip(error.problem)
    encrypted(updates, seal)
    try:
        openfhe.require_installed()  # starts the helper process
    except QuorateError as error:
        print(f"without OpenFHE, which `make openfhe` installs: {error.problem.splitlines()[0]}", file=sys.stderr)
    else:
        encrypted(updates, openfhe)
    masked(updates)
    with_tenseal(chosen.tenseal, parameters)


if __name__ == "__main__":
    run(main)
