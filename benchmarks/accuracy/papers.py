"""The table of claims: whether each method does what its source says.

`benchmarks/claims/` has each claim's measurement and criterion. A full run simulates recipes with three seeds, and
reads expensive figures from the stored results of other benchmarks. `--only draco nopeek` renews some rows, and the
count.

`--quick` reads no stored figure, but runs a small form of every claim, whose verdict may differ. A claim is skipped,
with the reason, if QUORATE_DATA lacks its data set: FedAvg, SCAFFOLD, DRACO, proof of learning and deep leakage
need MNIST or CIFAR-10.

Reading: "Faster" means at least 1.2x. Claims are paraphrased. Models are
mostly small MLPs, and networks simulated; recipes list their deviations. ADPSGD's links are fitted to its published
speed-up. SCAFFOLD runs 30 rounds on MNIST, not 1,000 on EMNIST. Here, brackets hold confidence intervals. The last
column names recipes (with a slash) or benchmarks; `--quick` runs a small form of every claim. Not run, for lack of time
or data: FedAvg on CIFAR-10, Shakespeare or with a non-IID CNN, ADPSGD on ImageNet, DRACO with ResNet-18. ByzFL's heat
maps have no numbers to compare.
"""

from __future__ import annotations

import argparse
import json
import os
from collections import Counter
from collections.abc import Sequence
from functools import partial

import torch

from benchmarks.claims import communication, convergence, inference, leakage, untrusted_workers
from benchmarks.claims.claim import Claim, NotMeasured
from benchmarks.claims.measuring import read_stored
from benchmarks.support.figures import PRINT_ONLY, figure, run
from benchmarks.support.paths import RESULTS

CLAIMS = {
    each.name: each
    for topic in (convergence, communication, inference, untrusted_workers, leakage)
    for each in topic.CLAIMS
}
VERDICTS = ("yes", "under conditions", "no", "not measured")


def record_claim(claim: Claim, quick: bool) -> str:
    """Measure a claim, record its row, and return its verdict."""
    try:
        outcome = claim.measure(quick)
    except NotMeasured as reason:
        print(json.dumps({"skipped": f"{claim.method}: {reason}"}), flush=True)
        if not quick:
            record_row(claim, "", "not measured")
        return "not measured"
    if quick:
        figure(
            claim.method,
            None,
            claim=claim.statement,
            text=outcome.text,
            verdict=outcome.verdict,
            condition=outcome.condition,
        )
    else:
        record_row(claim, outcome.text, outcome.verdict, outcome.condition)
    return outcome.verdict


def record_row(claim: Claim, text: str, verdict: str, condition: str = "") -> None:
    """Record the cells of a claim."""
    cell = partial(figure, value=None, table="method", row=claim.method)
    shown = f"only {condition}" if verdict == "under conditions" else verdict
    cell(f"{claim.name}: claim", column="claim", text=claim.statement)
    cell(f"{claim.name}: figure", column="Quorate", text=text)
    cell(f"{claim.name}: verdict", column="reproduces?", text=shown, verdict=verdict)
    cell(f"{claim.name}: run", column="run", text=f"`{claim.run}`")


def record_count(verdicts: Sequence[str]) -> None:
    """Record how many claims have each verdict."""
    counts = Counter(verdicts)
    text = ", ".join(f"{counts[each]} {each}" for each in VERDICTS if counts[each])
    row = f"**All {len(verdicts)} claims**"
    figure("claims that reproduce", counts["yes"], table="method", row=row, column="reproduces?", text=text)


def main() -> None:
    """Measure the chosen claims, and count the verdicts."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=[*CLAIMS, "draco", "gaussiank"], help="default: all")
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    torch.set_num_threads(1)
    verdicts = []
    for name, claim in CLAIMS.items():
        if not options.only or name.startswith(tuple(options.only)):
            verdicts.append(record_claim(claim, options.quick))
        elif not options.quick:
            verdicts.append(read_stored("papers")[f"{name}: verdict"]["verdict"])
    record_count(verdicts)
    if not (options.only or options.quick or os.environ.get(PRINT_ONLY)):
        (RESULTS / "papers.json").unlink(missing_ok=True)  # earlier runs of single rows would set the rows' order


if __name__ == "__main__":
    run(main)
