"""Redundancy codes (DRACO): detection of Byzantine workers, and decoding error.

Codes: 45 workers of which s = 1, 3, 5 or 8 are Byzantine, under each of `ATTACKS` with several seeds. Counted are the
runs in which all of them are found, and the honest workers that are accused; the error is that of the decoded mean,
relative to the mean of all gradients. `repetition` has the nearest number of workers that its groups divide.

The server's step, for a million parameters: a vote on all answers or on their hashes, the cyclic code, and geometric
medians. `hdmedians`, which DRACO was compared with, is measured with `--hdmedians INTERPRETER`. `--quick` has fewer
seeds and parameters.

Reading: Under a redundancy code, several workers compute each gradient, so that wrong ones can be corrected. `cyclic`
combines gradients with complex or real coefficients; `repetition` takes a majority vote. Of 45 workers, 1 to 8 attack.
The error is that of the decoded mean, relative to the true mean of all gradients.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from benchmarks.support.figures import figure, quartiles, run
from quorate.core.digests import DIGEST_BYTES
from quorate.core.errors import RunError
from quorate.core.prng import Rand
from quorate.exchange.aggregators.geometric_median import geometric_median
from quorate.exchange.aggregators.mean import mean
from quorate.exchange.redundancy_codes import Code
from quorate.exchange.redundancy_codes.cyclic import Cyclic
from quorate.exchange.redundancy_codes.repetition import Repetition
from quorate.exchange.replica_votes import digest

N, BYZANTINE = 45, (1, 3, 5, 8)
VOTE, MEDIAN = "`repetition`, vote on all answers", "geometric median of hdmedians"
PEER = """
import sys, time
import hdmedians, numpy
n, d = int(sys.argv[1]), int(sys.argv[2])
rows = numpy.random.default_rng(0).standard_normal((n, d)).astype(numpy.float32)
for line in sys.stdin:
    start = time.perf_counter()
    hdmedians.geomedian(rows, axis=0)
    print(time.perf_counter() - start, flush=True)
"""


def noise(rand: Rand, *shape: int) -> Tensor:
    return torch.randn(*shape, generator=rand.generator())


def mixed(honest: Tensor, place: int, rand: Rand) -> Tensor:
    return honest + (1e3 if place == 0 else 1e-2) * noise(rand, len(honest))


ATTACKS: dict[str, Callable[[Tensor, int, Rand], Tensor]] = {
    "none": lambda honest, place, rand: honest,
    "reversed": lambda honest, place, rand: -100 * honest,
    "constant": lambda honest, place, rand: torch.full_like(honest, -100),
    "small": lambda honest, place, rand: honest + 1e-2 * noise(rand, len(honest)),
    "huge": lambda honest, place, rand: 1e30 * noise(rand, len(honest)),
    "mixed": mixed,
    "fewer": lambda honest, place, rand: -100 * honest,
    "agreed": lambda honest, place, rand: honest + 1e-2 * noise(rand.fold("all"), len(honest)),
    "nan": lambda honest, place, rand: torch.full_like(honest, torch.nan),
}
"""What each Byzantine worker answers, by its place among them; "fewer": (s + 1) // 2 attack; "agreed": alike."""


def attacked(code: Code, n: int, d: int, attack: str, seed: int) -> tuple[Tensor, list[Tensor], list[int]]:
    """Return the gradients (n, d), all answers, and the Byzantine workers."""
    rand = Rand(seed).fold(attack)
    gradients = 0.3 * noise(rand.fold("common"), d) + noise(rand.fold("own"), n, d)
    answers = [code.encode([gradients[batch] for batch in code.batches(n, rank)], n, rank) for rank in range(n)]
    count = {"none": 0, "fewer": (code.s + 1) // 2}.get(attack, code.s)
    byzantine = sorted(torch.randperm(n, generator=rand.fold("who").generator())[:count].tolist())
    for place, rank in enumerate(byzantine):
        answers[rank] = ATTACKS[attack](answers[rank], place, rand if attack == "agreed" else rand.fold(rank))
    return gradients, answers, byzantine


def found(code: Code, n: int, d: int, attack: str, seeds: int) -> dict[str, Any]:
    """Return how often all Byzantine workers were found, and honest workers accused, and how exact the mean was."""
    complete, accused, refused, worst = 0, 0, 0, 0.0
    for seed in range(seeds):
        gradients, answers, byzantine = attacked(code, n, d, attack, seed)
        exact = gradients.double().mean(0)
        try:
            decoded = code.decode(answers, gradients[0])
        except RunError:
            refused += 1
            continue
        complete += decoded.faulty == tuple(byzantine)
        accused += len(set(decoded.faulty) - set(byzantine))
        worst = max(worst, float((decoded.mean.double() - exact).norm() / exact.norm()))
    return {"attack": attack, "found": complete, "accused": accused, "refused": refused, "error": worst}


def nearest(s: int) -> int:
    size = 2 * s + 1
    return max(1, (N + size // 2) // size) * size


def accuracy(seeds: int, d: int, byzantine: Sequence[int]) -> list[dict[str, Any]]:
    """Measure every code under every attack; return what `found` returns."""
    rows = []
    for name, make in (
        ("`repetition`", Repetition),
        ("`cyclic`, complex numbers", Cyclic),
        ("`cyclic`, real numbers", partial(Cyclic, numbers="real")),
    ):
        cases = [(s, nearest(s) if name == "`repetition`" else N, attack) for s in byzantine for attack in ATTACKS]
        mine = [{"code": name, "s": s, "n": n, **found(make(s), n, d, attack, seeds)} for s, n, attack in cases]
        rows += mine
        place, share = {"table": "code", "row": name}, sum(each["found"] for each in mine) / (len(mine) * seeds)
        column = "runs with all Byzantine workers found"
        figure(f"{name}: share of runs with all found", 100 * share, 100, unit="%", column=column, **place)
        accused = sum(each["accused"] for each in mine)
        figure(f"{name}: honest workers accused", accused, 0, at_least=False, column="honest workers accused", **place)
        worst = max(each["error"] for each in mine)
        figure(f"{name}: largest relative error", worst, 1e-5, at_least=False, column="largest error", **place)
    return rows


def timed(call: Callable[[], object]) -> float:
    start = time.perf_counter()
    call()
    return time.perf_counter() - start


def costs(d: int, rounds: int, s: int, python: str | None) -> dict[str, list[float]]:
    """Measure, and return, the seconds of the server's step; the first round is a warm-up."""
    code, vote = Cyclic(s), Repetition(1)
    gradients, repeated, _ = attacked(vote, N, d, "reversed", 0)
    _, free, _ = attacked(code, N, d, "none", 0)
    _, forged, _ = attacked(code, N, d, "reversed", 0)
    digests = [digest(answer) for answer in repeated]
    calls: dict[str, Callable[[], float]] = {
        "mean": lambda: timed(lambda: mean(gradients)),
        VOTE: lambda: timed(lambda: vote.decode(repeated, gradients[0])),
        "`repetition`, vote on hashes": lambda: timed(lambda: by_digests(vote, repeated, digests)),
        "`cyclic`, no attack": lambda: timed(lambda: code.decode(free, gradients[0])),
        f"`cyclic`, {s} Byzantine workers": lambda: timed(lambda: code.decode(forged, gradients[0])),
        "geometric median": lambda: timed(lambda: geometric_median(gradients, f=s)),
    }
    peer = None
    if python is None:
        print("left out: hdmedians (give --hdmedians INTERPRETER)", flush=True)
    else:
        command = [python, "-c", PEER, str(N), str(d)]
        peer = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        calls[MEDIAN] = lambda: asked(peer)
    seconds: dict[str, list[float]] = {name: [] for name in calls}
    for _ in range(rounds + 1):
        for name, call in calls.items():
            seconds[name].append(call())
    if peer is not None:
        peer.communicate(timeout=60)
    taken = {name: each[1:] for name, each in seconds.items()}
    sent = {VOTE: 4 * N * d, "`repetition`, vote on hashes": N // 3 * 4 * d + N * DIGEST_BYTES}
    sent |= {name: 8 * N * d for name in calls if name.startswith("`cyclic`")}
    for name, each in taken.items():
        low, middle, high = quartiles(each)
        figure(f"{name}: milliseconds", 1e3 * middle, unit="ms", quartiles=[1e3 * low, 1e3 * high])
        megabytes = sent.get(name, 4 * N * d) / 1e6
        figure(f"{name}: upload of all workers", megabytes, unit="MB")
        if MEDIAN in taken and name != MEDIAN:
            ratio = statistics.median(b / a for a, b in zip(each, taken[MEDIAN], strict=True))
            figure(f"{name}: times as fast as hdmedians", ratio, unit="x")
    return taken


def by_digests(code: Repetition, answers: Sequence[Tensor], digests: Sequence[Tensor]) -> Tensor:
    """Do the server's step of a vote by hash: verify the hash of each group's winner, and add the winners."""
    won = [(answers[party[0]], digests[party[0]]) for party in code.vote(digests).majorities]
    assert all(torch.equal(digest(answer), voted) for answer, voted in won)
    return code.mean([answer for answer, _ in won])


def asked(peer: Any) -> float:
    """Return the seconds that a peer took for one more round."""
    peer.stdin.write("\n")
    peer.stdin.flush()
    return float(peer.stdout.readline())


def main(words: Sequence[str] | None = None) -> None:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--seeds", type=int, default=100)
    options.add_argument("--d", type=int, default=1000, help="coordinates in the first part")
    options.add_argument("--parameters", type=int, default=10**6, help="coordinates in the other part")
    options.add_argument("--rounds", type=int, default=5)
    options.add_argument("--hdmedians", metavar="INTERPRETER", help="of an environment with hdmedians and NumPy 1")
    options.add_argument("--threads", type=int, default=2)
    options.add_argument("--json", type=Path, help="file for all numbers")
    options.add_argument("--quick", action="store_true")
    chosen = options.parse_args(words)
    if chosen.quick:
        chosen.seeds, chosen.d, chosen.parameters = 3, 100, 10**5
    torch.set_num_threads(chosen.threads)
    rows = accuracy(chosen.seeds, chosen.d, BYZANTINE[:3] if chosen.quick else BYZANTINE)
    seconds = costs(chosen.parameters, chosen.rounds, 5, chosen.hdmedians)
    if chosen.json:
        chosen.json.write_text(json.dumps({"found": rows, "seconds": seconds, "threads": chosen.threads}, indent=1))


if __name__ == "__main__":
    run(main)
