"""The check of secure sums that are mostly rounding error."""

import re

import pytest
import torch

import quorate
from quorate.core.errors import QuorateWarning, RunError
from quorate.core.settings import PrivacySettings
from quorate.federated.rounding_monitor import RoundingMonitor, ignore_rounding
from quorate.privacy.fixed_point import FixedPoint


def observe(scales, bits, changed=10_000, start=0):
    """Sum up five updates in a round for each scale; return the true share of rounding error in the last mean."""
    monitor, encoding = RoundingMonitor(PrivacySettings(bits=bits), start + len(scales)), FixedPoint(bits, 16.0, 5)
    generator = torch.Generator().manual_seed(0)
    for round, scale in enumerate(scales, start):
        updates = scale * torch.randn(5, 10_000, generator=generator)
        updates[:, changed:] = 0
        total = sum(encoding.encode(each, 1.0, generator if bits < 32 else None) for each in updates)
        monitor.observe(round, total, encoding, [1] * 5, 5.0)
    decoded = encoding.decode(total)
    return float((decoded - updates.sum(0)).norm() / decoded.norm())


def test_the_true_share_of_rounding_error_is_reported():
    with ignore_rounding():
        share = observe([0.7] * 3, 8)
    with pytest.raises(RunError, match="`bits = 32`, or a smaller `value_range` than 16") as caught:
        observe([0.7] * 3, 8)
    assert int(re.search(r"about (\d+) %", str(caught.value))[1]) == pytest.approx(100 * share, abs=3)


def test_an_update_that_is_rounded_away_stops_the_run():
    with pytest.raises(RunError, match="all of its entries are 0"):
        observe([1e-9], 8)


def test_fine_sparse_warming_up_and_converged_updates_pass():
    assert observe([0.05], 16) < 0.1
    assert observe([0.05], 16, changed=20) < 0.1
    observe([0.05, 1e-4, 0.0], 16)
    observe([0.0, 1e-4], 32)
    observe([0.0, 1e-4, 0.05], 16)
    observe([1e-4] * 2, 16, start=8)  # resumed near the end


@pytest.mark.integration
@pytest.mark.usefixtures("without_reports")
@pytest.mark.parametrize(
    ("privacy", "expect", "kind", "says"),
    [
        ({"secure_aggregation": True, "bits": 8}, pytest.raises, RunError, "is rounding error"),
        (
            {"clip_norm": 1.0, "noise_multiplier": 0.01, "delta": 0.5},
            pytest.warns,
            QuorateWarning,
            "`delta` = 0.5 is too large",
        ),
    ],
)
def test_a_caller_in_python_is_told(tmp_path, privacy, expect, kind, says):
    tables = {
        "workers": 3,
        "task": {"name": "digits", "hidden": 8},
        "program": {"name": "federated", "rounds": 1, "cohort": 3},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "comparison": {"clients": 0},
        "diagnosis": {"trials": 0},
    }
    with expect(kind, match=says):
        quorate.run(tables | {"privacy": privacy}, out=tmp_path / "run")
