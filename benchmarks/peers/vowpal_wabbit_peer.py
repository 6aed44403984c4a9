"""One pass of Vowpal Wabbit over a text file: the peer of `click_streams.py`; needs vowpalwabbit, not Quorate.

Prints one line of JSON: the log loss on the test rows, and the CPU seconds that Python's loop over them took, which are
not Vowpal Wabbit's. Arguments: the test file, and then the options of `vw`.
"""

from __future__ import annotations

import json
import math
import sys
import time
from pathlib import Path

from vowpalwabbit import Workspace, __version__


def main(test: Path, options: list[str]) -> None:
    workspace = Workspace(arg_list=options)  # reads `--data` with vw's own parser and driver
    began, losses = time.process_time(), []
    with test.open() as lines:
        for line in lines:
            label, features = line.rstrip().split(" ", 1)
            losses.append(math.log1p(math.exp(-int(label) * workspace.predict(features))))
    seconds = time.process_time() - began
    workspace.finish()  # saves the model
    print(json.dumps({"log_loss": sum(losses) / len(losses), "test_seconds": seconds, "version": __version__}))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
