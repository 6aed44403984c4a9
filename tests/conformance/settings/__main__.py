"""Print the matrix of programs against general settings; fail if a cell is neither equal nor refused."""

from __future__ import annotations

import argparse
import gc
import os
import re
import sys
import warnings
from collections import Counter
from unittest.mock import patch

from quorate.core import registry
from quorate.core.errors import QuorateWarning
from quorate.engines import aliasing_switch
from tests.conformance.settings.meanings import judge, list_settings
from tests.conformance.settings.rows import Row, list_rows

_WIDTH = 52


def print_matrix(rows: list[Row], settings: list[str], shows_reasons: bool) -> int:
    """Print a line for each row, and the counts; return the number of wrong cells."""
    for number, setting in enumerate(settings, 1):
        print(f"{number:2} {setting}")
    print("\n= equal   r refused   X wrong   * compared with a weighted sum of the plain loop's steps\n")
    print(" " * _WIDTH + "".join(f"{number + 1:3}" for number in range(len(settings))))
    reasons = Counter[str | None]()
    wrong = []
    for row in rows:
        marks = []
        for setting in settings:
            try:
                reason = judge(row, setting)
            except Exception as error:
                marks.append("X")
                wrong.append(f"{row}, {setting}: {error!r}")
            else:
                marks.append("=" if reason is None else "r")
                reasons[reason] += 1
        label = str(row) if vars(row).get("step_weights") is None else f"{row} *"
        print(f"{label:{_WIDTH}}  {'  '.join(marks)}", flush=True)
    equal = reasons.pop(None, 0)
    if shows_reasons:
        for reason, count in reasons.most_common():
            print(f"{count:4} {reason}")
    print(*wrong, sep="\n")
    print(f"{len(rows)} rows, {len(settings)} settings: {equal} equal, {reasons.total()} refused, {len(wrong)} wrong")
    return len(wrong)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", default="", help="a regular expression that selects rows")
    parser.add_argument("--settings", default="", help="a regular expression that selects settings")
    parser.add_argument("--variants", action="store_true", help="add a row for each flag and choice of a program")
    parser.add_argument("--reasons", action="store_true", help="list the refusals")
    options = parser.parse_args()
    os.environ.setdefault(aliasing_switch.SWITCH, "1")
    warnings.simplefilter("ignore", QuorateWarning)
    rows = [row for program in sorted(registry.names("program")) for row in list_rows(program, options.variants)]
    rows = [row for row in rows if re.search(options.rows, str(row))]
    settings = [each for each in list_settings() if re.search(options.settings, each)]
    gc.freeze()
    with patch("os.fsync", lambda file: None):  # the runs are thrown away
        sys.exit(print_matrix(rows, settings, options.reasons) > 0)


if __name__ == "__main__":
    main()
