"""Two studies that merge a column's categories in crossing ways would give the sums of an untested category."""

import numpy as np
import pytest

from quorate.sites.disclosure.overlaps.differences import Sets, find_regrouped
from quorate.sites.disclosure.overlaps.memory import Answer, KnownSet
from tests.sites.disclosure.federation import Federation, format_recipe

JOBS = np.arange(30) % 3


def divide(hosts):
    levels = np.array(hosts)[JOBS]
    counts = np.array([levels == each for each in set(hosts)], dtype=np.int32)
    known = [KnownSet(role="cell", label="job", digest=0)] * len(counts)
    return Sets(Answer(id="0", training="", name="", scope="", is_split=False, sets=known), counts)


@pytest.mark.parametrize(("hosts", "found"), [((0, 1, 1), ["job"]), ((0, 1, 2), []), ((0, 0, 0), []), ((1, 0, 1), [])])
def test_only_crossing_divisions_are_found(hosts, found):
    assert list(find_regrouped(divide(hosts), divide((0, 1, 0)), [0])) == found
    assert list(find_regrouped(divide((0, 1, 0)), divide(hosts), [0])) == found


@pytest.mark.slow
def test_second_grouping_does_not_run_without_the_operator(tmp_path):
    rows = [{"job": ("clerk", "farmer", "nurse")[row % 3], "died": row % 2, "row": row} for row in range(60)]
    federation = Federation(tmp_path, [rows] * 3)
    outcomes = []
    for listed in ("clerk", "farmer"):
        features = [
            {"name": "job", "kind": "category", "categories": [listed]},
            {"name": "died", "kind": "category", "categories": ["0", "1"]},
        ]
        task = {"target": "died", "predictors": ["job"], "features": features}
        outcomes.append(federation.run(format_recipe(task, {"name": "regression"})))
    assert outcomes[0].state == "finished", outcomes[0].why
    assert "`similar_studies`" in outcomes[1].why
