"""Baselines stand beside a run's result only if they were measured alike."""

import pytest

from quorate.runs.diagnosis.evidence import is_comparable


@pytest.mark.parametrize(
    ("federated", "accuracy", "expected"),
    [({"mean": 0.9804}, 0.9805, True), ({"mean": 1.0}, 0.43, False), (None, 0.43, False), ({"mean": 1.0}, None, False)],
)
def test_client_baselines_are_used_only_if_accuracies_are_comparable(federated, accuracy, expected):
    assert is_comparable({"federated": federated, "alone": {"mean": 1.0}}, accuracy) is expected
