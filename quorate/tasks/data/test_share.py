"""The default fraction of a table's rows that is held out for the test."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

TEST_SHARE = 0.2


def fill_test_share(task: Mapping[str, Any]) -> dict[str, Any]:
    """Return a table's [task] with the default of `test` written out, as handshakes and proofs have always had it."""
    if "test" in task and task["test"] is None:
        return {**task, "test": TEST_SHARE}
    return dict(task)
