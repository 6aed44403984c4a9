from __future__ import annotations

import json
from types import SimpleNamespace

import pytest
from torch.distributed import HashStore

from quorate.core.errors import RecipeError
from quorate.runs.elastic_coordinator import Options, _Workers, read_events, resolve_quorum


@pytest.mark.parametrize(("size", "quorum"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (8, 5)])
def test_a_quorum_is_a_majority_of_the_initial_workers(size, quorum):
    assert resolve_quorum(size, None) == quorum
    assert resolve_quorum(size, size) == size
    for minimum in (quorum - 1, size + 1):
        with pytest.raises(RecipeError, match=f"it must be more than half.*\nhint: --minimum {quorum}"):
            resolve_quorum(size, minimum)


def test_changes_of_the_members_are_reported_with_the_stall_of_a_member_that_stayed(tmp_path):
    store, logged = HashStore(), []
    coordinator = SimpleNamespace(store=store)
    workers = _Workers(tmp_path, coordinator, tmp_path, Options(log=logged.append))  # type: ignore[arg-type]
    lines = [
        {"epoch": "e1", "step": 0, "position": 0, "members": ["a", "b", "c"], "batches": [0, 0, 0]},
        {"epoch": "e2", "step": 7, "position": 21, "members": ["b", "c", "d"], "batches": [0, 0, 5]},
        {"stall": 9.0, "step": 8, "name": "d", "in": "e2"},
        {"stall": 0.5, "step": 8, "name": "b", "in": "e2"},
        {"stall": 0.6, "step": 8, "name": "c", "in": "e2"},
    ]
    for number, line in enumerate(lines, 1):
        store.set(f"event/{number}", json.dumps(line))
    workers._read_events()
    workers._read_events()
    assert logged == ["step 8: a left and d joined; 3 workers continue after 0.50 s"]
    assert [each.get("stall") for each in read_events(tmp_path)] == [None, None, 0.5]
    assert read_events(tmp_path)[1]["stayed"] == ["b", "c"]


def test_a_workers_own_error_is_the_root_cause(tmp_path):
    workers = _Workers(tmp_path, None, tmp_path, Options())  # type: ignore[arg-type]
    workers.processes = {number: SimpleNamespace(returncode=1) for number in range(3)}  # type: ignore[misc]
    assert "no worker is left; exit codes: {0: 1, 1: 1, 2: 1}" in str(workers.root_cause())
    for number, peer in ((1, True), (2, False)):
        error = {"problem": f"problem {number}", "hint": None, "peer": peer}
        (tmp_path / f"error-{number}.json").write_text(json.dumps(error))
    assert str(workers.root_cause()) == "problem 2"
