"""Runs of version 0.3 read `None`, `term.` and `01-Mar-85` as that version did, which has computed the outputs."""

from pathlib import Path

import numpy as np
import pytest

from quorate.runs import final_model

SAMPLES = Path(__file__).parent / "v0_3" / "old_reading"

pytestmark = pytest.mark.usefixtures("samples")


@pytest.mark.integration
@pytest.mark.parametrize("load", [final_model.load, final_model.load_for_inputs])
@pytest.mark.parametrize("name", ["table", "vertical"])
def test_a_stored_run_predicts_with_the_reading_that_it_was_trained_with(name, load):
    final = load(Path(name), Path())
    outputs = final_model.outputs(final, final.task.read_rows(Path("new.csv")).x)
    assert outputs.numpy() == pytest.approx(np.loadtxt(f"{name}.txt"), abs=1e-5)
