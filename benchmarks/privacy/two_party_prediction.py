"""Cost of private prediction with two parties and with helper servers.

MNIST's `2nn` (784, 200, 200, 10) is trained for 1,000 steps, and classifies the first 1,000 test images, and a single
one, as `quorate predict --private` does with each protocol. `--quick` trains for 100 steps and classifies 10 images.

Reading: A client gets predictions of a model without revealing its images. The two-party protocol needs only the client
and the model's owner, and the three-party protocol uses helper servers.

Times and bytes are sums over all participants. They include the set-up, which is why a single image costs more than one
of a thousand.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from pathlib import Path

import torch
from torch import Tensor

from benchmarks.privacy.private_prediction import trained
from benchmarks.support.figures import data_folder, figure, run
from quorate.core.cluster import Cluster
from quorate.runs import final_model
from quorate.serving.private.simulation import simulate, simulate_two_parties

PROTOCOLS = {"two-party": simulate_two_parties, "three-party": simulate}


def measure(final: final_model.Final, x: Tensor, protocol: str) -> None:
    """Print one row of the table."""
    began = time.process_time()
    found = PROTOCOLS[protocol](final, x, Cluster())
    seconds, count = time.process_time() - began, len(x)
    same = int((found.classes == final_model.outputs(final, x).argmax(1)).sum())
    row = f"{protocol}, {count:,} image{'s' * (count > 1)}"
    has_targets = protocol == "two-party" and count > 1
    column = "predictions equal to the plain model's"
    place = {"table": "MNIST, `2nn`", "row": row}
    text = f"{same:,} of {count:,}"
    figure(f"{row}: {column}", same / count, 1.0 if has_targets else None, column=column, text=text, **place)
    for column, total, unit, most in (
        ("CPU time per image", 1000 * seconds, "ms", 1000),
        ("simulated time per image", 1000 * found.seconds, "ms", 1000),
        ("sent per image", found.sent_bytes / 1e6, "MB", 10),
    ):
        target = most if has_targets else None
        figure(f"{row}: {column}", total / count, target, at_least=False, unit=unit, column=column, **place)


def main() -> None:
    """Print all figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    quick, data = parser.parse_args().quick, data_folder()
    if data is None or not (data / "mnist").is_dir():
        print(json.dumps({"skipped": "QUORATE_DATA names no folder with mnist/"}))
        return
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        final = final_model.load(trained(Path(folder) / "run", 100 if quick else 1000))
        x = final_model.test_data(final)[0]
        for count in (10 if quick else 1000, 1):
            for protocol in PROTOCOLS:
                measure(final, x[:count], protocol)


if __name__ == "__main__":
    run(main)
