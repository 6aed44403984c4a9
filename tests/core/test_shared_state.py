"""Fingerprints tell different states from states that are only rounded differently."""

import pytest
import torch

from quorate.core.errors import QuorateError
from quorate.core.shared_state import FingerprintFile, compute_fingerprint, require_same

VALUES = torch.randn(1 << 16, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (VALUES, -VALUES),
        (VALUES, VALUES.roll(1 << 14)),
        (VALUES, VALUES.index_add(0, torch.tensor([50_000]), torch.tensor([0.1]))),
        (VALUES.bfloat16(), VALUES.bfloat16() * 1.1),
        (VALUES * 1j, VALUES + 0j),
        (torch.zeros(3), torch.full((3,), 1e-20)),
        (torch.tensor(10**8), torch.tensor(10**8 + 1)),
    ],
)
def test_a_different_tensor_is_named(first, second):
    with pytest.raises(QuorateError, match=r"commits `a\.b` as shared"):
        require_same([compute_fingerprint({"a": {"b": first}})], {"a": {"b": second}}, 1)


def test_rounding_and_unusual_tensors_are_accepted():
    state = {"empty": torch.zeros(0), "best": torch.tensor(torch.inf), "mask": VALUES > 0, "values": VALUES}
    committed = compute_fingerprint(state)
    assert sorted(committed) == ["empty", "mask", "values"]
    require_same([committed], state | {"values": VALUES.nextafter(2 * VALUES)}, 1)


def test_a_file_compares_with_the_step_that_is_restored(tmp_path):
    for step in range(1, 12):
        FingerprintFile(tmp_path).add(step, {"count": torch.tensor(step)})
    FingerprintFile(tmp_path).check(9, {"count": torch.tensor(9)})
    with pytest.raises(QuorateError, match="of step 10"):
        FingerprintFile(tmp_path).check(10, {"count": torch.tensor(9)})
