"""Fuzzing the files of proofs.

Every reader gets valid files with changes: bytes replaced, cut out, repeated or taken from another kind of file, and
large numbers and lengths. Each file must be read, or rejected by a `DataError`. Counted are files, rejections, the
memory that a reader takes, and other exceptions. `--quick` has 5,000 files for each reader.

Reading: Valid files of each kind that a proof contains are damaged at random. Each damaged file must be read or
rejected with a clear message; any other exception counts as a failure.
"""

from __future__ import annotations

import argparse
import random
import resource
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import torch
from safetensors.torch import save

from benchmarks.support.figures import figure, run
from quorate.core.errors import DataError
from quorate.proofs import merkle
from quorate.proofs.calibration import Calibration
from quorate.proofs.challenge import Challenge
from quorate.proofs.claim import Job, Platform, parse_document
from quorate.proofs.keys import Signer, Unsealer, seal
from quorate.proofs.recorder import UnfinishedProof, read_leaves, signed_claim
from quorate.proofs.response import Response
from quorate.proofs.state import State
from quorate.proofs.store import CheckpointStore, read_tensors

STATE: State = {"weights/x": torch.arange(12.0), "rest/n": torch.tensor(3)}
TEMPTING = (b"99999999999999999999", b"-1", b"1e999", b"null", b"[" * 2_000, b"\xff" * 8, b"\0" * 8, b"../../x", b'"":')


def changed(content: bytes, others: list[bytes], chance: random.Random) -> bytes:
    """Return a content with one to four changes."""
    made = bytearray(content)
    for _ in range(chance.randint(1, 4)):
        first = chance.randrange(len(made) + 1)
        last = min(len(made), first + chance.choice((0, 1, 8, 100)))
        kind = chance.randrange(5)
        if kind == 0:
            made[first:last] = chance.randbytes(last - first)
        elif kind == 1:
            del made[first:last]
        elif kind == 2:
            made[first:last] = chance.choice(TEMPTING)
        elif kind == 3:
            del made[first:]
        else:
            other = chance.choice(others)
            start = chance.randrange(len(other))
            made[first:last] = other[start : start + 50]
    return bytes(made)


def readers(folder: Path) -> dict[str, tuple[bytes, Callable[[bytes], object]]]:
    """Return a valid content and its reader, by name."""
    job = Job(nonce="ab", declared={"lr": 0.1}, data="0" * 64, samples=3, steps=10, every=4)
    platform = Platform(torch="2", machine="x", vectors="AVX2", device="cpu", threads=1)
    numbers = {"weights": 0.1, "rest": 0.1, "apart": 0.1, "reference": 2.0}
    pages = [
        signed_claim(job, platform, [bytes(32)] * 4, Signer(bytes(32))),
        UnfinishedProof(job=job, platform=platform),
        Challenge(claim="0" * 64, parts=[1, 2], seal="1" * 64),
        Response(claim="0" * 64, openings={"0": ["1" * 64], "1": []}),
        Calibration(**numbers, parts=1, every=4, threads=[1, 2]),
    ]
    found: dict[str, tuple[bytes, Callable[[bytes], object]]] = {}
    for page in pages:
        kind = type(page)
        found[kind.__name__.lower()] = page.to_json(), lambda content, kind=kind: parse_document(content, kind, "it")
    path, unsealer = folder / "file", Unsealer()

    def from_file(read: Callable[[Path], object]) -> Callable[[bytes], object]:
        def reader(content: bytes) -> object:
            path.write_bytes(content)
            return read(path)

        return reader

    found["leaves"] = bytes(128), from_file(lambda place: read_leaves(place, 4))
    found["checkpoint"] = save(dict(STATE)), from_file(lambda place: read_tensors(place, STATE))
    store = CheckpointStore(folder / "differences", None, compress=True)
    for number in range(2):
        store.write(number, {name: each + number for name, each in STATE.items()})
    difference = next((folder / "differences").glob("*-from-*"))

    def whole(content: bytes) -> object:
        difference.write_bytes(content)
        return store.read(1, STATE)

    found["difference"] = difference.read_bytes(), whole
    found["sealed"] = seal(b"content", unsealer.public, b"it"), lambda content: unsealer.open(content, b"it")
    tree = merkle.Merkle([bytes([each]) * 32 for each in range(7)])
    found["opening"] = (
        b"".join(tree.opening(3)),
        lambda content: merkle.root_from_opening(
            bytes([3]) * 32, 3, 7, [content[first : first + 32] for first in range(0, len(content), 32)]
        ),
    )
    return found


def damaged(
    name: str, content: bytes, read: Callable[[bytes], object], others: list[bytes], inputs: int, seed: int
) -> int:
    """Give a reader damaged files; return how many ended in another exception than a `DataError`."""
    chance, crashed, rejected, longest = random.Random(f"{seed}, {name}"), 0, 0, 0
    read(content)
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    for _ in range(inputs):
        made = changed(content, others, chance)
        try:
            read(made)
        except DataError as error:
            rejected += 1
            longest = max(longest, len(str(error)))
        except Exception as error:
            crashed += 1
            print(f"{name}: {type(error).__name__}: {str(error)[:200]}: {made[:200]!r}", file=sys.stderr)
    megabytes = (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) / 1024
    figure(f"{name}: longest message", longest, 2_000, at_least=False, rejected=rejected, memory_mb=megabytes)
    return crashed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--inputs", type=int, default=100_000, help="for each reader")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    inputs = 5_000 if options.quick else options.inputs
    with tempfile.TemporaryDirectory() as folder:
        given = readers(Path(folder))
        others = [content for content, _ in given.values()]
        crashed = sum(damaged(name, *each, others, inputs, options.seed) for name, each in given.items())
    place = {"table": "files of proofs", "row": f"{len(given)} kinds"}
    count = inputs * len(given)
    figure("damaged files", count, column="damaged files", **place)
    figure(
        "other exceptions than a clear rejection", crashed, 0, at_least=False, column="unexpected exceptions", **place
    )


if __name__ == "__main__":
    run(main)
