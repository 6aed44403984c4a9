"""The matrix for the small optimizers of `tests.loops.optimizers`."""

from __future__ import annotations

from functools import partial

from tests.conformance.optimizers.matrix import run_row
from tests.integrations.launch import run_cases
from tests.loops import optimizers


def case_optimizers_that_keep_merges_are_right_with_each_way(folder):
    for kind in optimizers.KEEPING:
        verdicts, plain = run_row(partial(kind, lr=0.03), width=16, steps=60)
        assert max(plain.values()) < 0.05, kind
        assert set(verdicts.values()) == {"equal"}, (kind, verdicts)


def case_optimizers_that_undo_merges_get_gradients(folder):
    expected = {"gradients": "equal", "federation": "equal"}
    for kind in optimizers.UNDOING:
        verdicts, plain = run_row(partial(kind, lr=0.03), width=16, steps=60)
        assert max(plain.values()) < 0.05, kind
        assert verdicts == {key: expected.get(key[0], "equal by gradients") for key in verdicts}, (kind, verdicts)


if __name__ == "__main__":
    run_cases(globals())
