from __future__ import annotations

import hashlib

import pytest
import torch

from quorate.core.digests import DIGEST_BYTES, digest_of_json, tensor_digest


def test_a_digest_is_the_sha256_of_dtype_shape_and_bits():
    x = torch.tensor([[1.0, 2.0]])
    assert tensor_digest(x) == hashlib.sha256(b"float32[1, 2]" + x.numpy().tobytes()).digest()
    assert len(tensor_digest(x[:0])) == DIGEST_BYTES


@pytest.mark.parametrize(
    "other",
    [
        torch.tensor([0.0, 2.0]),
        torch.tensor([-0.0, 1.0]),
        torch.tensor([[0.0, 1.0]]),
        torch.tensor([0.0, 1.0], dtype=torch.float64),
        torch.tensor([0, 1065353216], dtype=torch.int32),  # the same bits as numbers of another kind
    ],
)
def test_a_bit_a_shape_or_a_dtype_changes_the_digest(other):
    assert tensor_digest(other) != tensor_digest(torch.tensor([0.0, 1.0]))


def test_a_digest_does_not_depend_on_strides():
    x = torch.arange(12.0).reshape(3, 4)
    assert tensor_digest(x.T) == tensor_digest(x.T.contiguous()) != tensor_digest(x)


def test_a_json_value_has_one_digest_whatever_the_order_of_its_keys():
    assert digest_of_json({"a": 1, "b": [1.5, None]}) == digest_of_json({"b": [1.5, None], "a": 1})
    assert digest_of_json({"a": 1}) != digest_of_json({"a": 1.5})
