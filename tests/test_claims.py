"""The quick forms of the table of claims give what their sources predict; `benchmarks/claims/` has the criteria.

The speeds of GaussianK and DRACO depend on the machine. Other claims have their tests elsewhere:

- SCAFFOLD: `federated/algorithms/test_scaffold.py`
- deep leakage: `privacy/leakage/test_gradient_inversion.py`
- proof of learning: `proofs/test_verification.py`
- encrypted proofs: `privacy/encrypted_proofs/test_verifier.py`
"""

from __future__ import annotations

import pytest

from benchmarks.accuracy.papers import CLAIMS
from benchmarks.claims.communication import gaussiank_points_lost

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("shared_tensors")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "verdict"),
    [
        ("adpsgd_loss", "yes"),
        *((name, "under conditions") for name in ("easgd", "asynchrony", "equivocation")),
        *((name, "not tested") for name in ("adpsgd_speed", "second_server", "dedloc")),
        *(
            (name, "code checked")
            for name in ("dgd", "ring", "tree", "audits", "membership_bound", "information_bound")
        ),
    ],
)
def test_quick_form_meets_its_criterion(name, verdict):
    outcome = CLAIMS[name].measure(True)
    assert outcome.holds, outcome
    assert CLAIMS[name].judge(outcome) == verdict


@pytest.mark.slow
@pytest.mark.data("mnist/train-images-idx3-ubyte.gz")
@pytest.mark.usefixtures("data_folder")
def test_fedavg_needs_no_more_rounds_than_published():
    outcome = CLAIMS["fedavg"].measure(True)
    assert outcome.holds, outcome


@pytest.mark.slow
def test_bounded_staleness_helps_against_random_delays_but_not_against_an_always_slow_worker():
    outcome = CLAIMS["staleness"].measure(True)
    assert outcome.holds, outcome
    assert outcome.condition == "on the simulator, if delays are temporary"


@pytest.mark.slow
def test_gaussiank_loses_less_than_two_points():
    """This keeps the gap to uncompressed training from growing. It does not test the paper's claim."""
    assert gaussiank_points_lost() < 2


@pytest.mark.slow
def test_split_inference_is_forecast_to_beat_the_best_single_machine_with_int8():
    outcome = CLAIMS["split_inference"].measure(True)
    assert outcome.holds, outcome
    assert outcome.condition == "with `int8`"
