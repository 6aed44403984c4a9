from __future__ import annotations

import pytest

from quorate.core.errors import DataError
from quorate.proofs import calibration
from quorate.proofs.calibration import Calibration, calibrate
from tests.proofs.loops import loop


def test_the_tolerance_has_a_minimum_and_other_seeds_are_far_away():
    found = calibrate(loop(), 4, 3, thread_counts=(1, 1))
    assert (found.apart, found.weights, found.rest) == (0, calibration.MIN_TOLERANCE, calibration.MIN_TOLERANCE)
    assert found.reference > 0.5
    assert (found.parts, found.every) == (3, 4)


@pytest.mark.integration
def test_rounding_errors_are_measured(monkeypatch):
    """Threads have no effect on so small a model, so rounding errors are simulated."""
    count, procedure = [0], loop()
    replay = procedure.replay

    def noisy(*args):
        count[0] += 1
        state = replay(*args)
        return {name: each * (1 + 1e-2 * (count[0] % 2)) for name, each in state.items()}

    monkeypatch.setattr(procedure, "replay", noisy)
    reported = []
    found = calibrate(procedure, 4, 2, on_segment=lambda segment, distance: reported.append((segment, distance)))
    assert found.weights == pytest.approx(3 * found.apart)
    assert found.rest == calibration.MIN_TOLERANCE
    assert [segment for segment, _ in reported] == [0, 1]
    assert max(distance for _, distance in reported) == found.apart


def test_a_tolerance_that_would_accept_anything_is_refused():
    given = {"apart": 0.3, "reference": 2.0, "parts": 1, "every": 32, "threads": [1, 2]}
    for weights, rest in ((calibration.MAX_TOLERANCE, 0.1), (0.1, calibration.MAX_TOLERANCE)):
        with pytest.raises(DataError, match="prove next to nothing"):
            _ = Calibration(weights=weights, rest=rest, **given).tolerance
    assert Calibration(weights=0.1, rest=0.1, **given).tolerance.weights == 0.1
