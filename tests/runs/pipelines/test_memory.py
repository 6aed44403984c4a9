"""Pipelines that are too large for their machines."""

from __future__ import annotations

import pytest

from quorate.core.errors import RecipeError
from quorate.runs.pipelines import override_tables
from quorate.runs.pipelines.memory import require_memory
from tests.runs.pipelines.recipes import UNEQUAL, recipe


def fit(chosen):
    require_memory(chosen, chosen.workers, chosen.training(chosen.workers, None, divided=True))


@pytest.mark.integration
def test_memory_overflow_is_refused_with_settings_that_fit(tmp_path):
    chosen = recipe(tmp_path, cluster=UNEQUAL | {"memory": "3.5 kB"}, cut={"name": "equal"})
    with pytest.raises(RecipeError, match=r"stage 0 of the pipeline takes .* of memory, but rank 0 has 3.50 kB") as no:
        fit(chosen)
    assert no.value.hint == "micro_batches = 16 in [program]"
    fit(override_tables(chosen, program={"micro_batches": 16}))
    with pytest.raises(RecipeError) as no:
        fit(recipe(tmp_path, cluster={"memory": "2.5 kB"}, cut={"name": "equal"}))
    assert no.value.hint == "micro_batches = 16 in [program] and stage = 6 in [mesh] and workers = 6"
    fit(recipe(tmp_path, program={"micro_batches": 16}, workers=6, mesh={"stage": 6}, cluster={"memory": "2.5 kB"}))
    with pytest.raises(RecipeError, match="can't be divided among 3 stages"):
        fit(recipe(tmp_path, cluster={"memory": "10 B"}, cut={"name": "balanced"}))
