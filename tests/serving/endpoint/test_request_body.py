"""Inputs of HTTP requests: each format gives the same tensor, and damaged ones a message."""

from __future__ import annotations

import io
import json
from contextlib import suppress

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from safetensors.torch import save

from quorate.core.errors import DataError
from quorate.serving.endpoint import request_body

X = torch.arange(6, dtype=torch.float32).reshape(2, 3) / 7
MOST = 1 << 12


def npy(array, **settings):
    file = io.BytesIO()
    np.save(file, array, **settings)
    return file.getvalue()


def npz(**arrays):
    file = io.BytesIO()
    np.savez_compressed(file, **arrays)
    return file.getvalue()


def read(body, floating=True):
    return request_body.read(body, MOST, floating)


@pytest.mark.parametrize(
    "body",
    [
        json.dumps({"x": X.tolist()}).encode(),
        json.dumps(X.tolist()).encode(),
        npy(X.numpy()),
        npy(np.asfortranarray(X.numpy())),
        npy(X.numpy().astype(">f4")),
        npz(x=X.numpy()),
        save({"x": X}),
    ],
)
def test_every_format_gives_the_same_bits(body):
    assert torch.equal(read(body), X)


def test_whole_numbers_in_json_fit_either_kind_of_model():
    assert read(b"[[1, 2]]").dtype == torch.float32
    assert read(b"[[1, 2]]", floating=False).dtype == torch.int64


@pytest.mark.parametrize(
    ("body", "problem"),
    [
        (b"", "can't be read"),
        (b"{", "can't be read"),
        (b"[" * 100_000, "can't be read"),
        (b'{"y": 1}', "there is no `x`; found y"),
        (b'{"x": "1"}', "not a list of numbers"),
        (b'{"x": [[1], [2, 3]]}', "can't be read"),
        (b'{"x": [[1, null]]}', "can't be read"),
        (b'{"x": [{"size": 5}]}', "can't be read"),
        (b'{"x": [Infinity]}', "Infinity is not a valid JSON number"),
        (b'{"x": [1e999]}', "hold NaN, infinite"),
        (npy(np.float32(1)), "a single number"),
        (npy(np.array([None]), allow_pickle=True), "is not numeric"),
        (npy(X.numpy())[:-1], "do not match an array of shape"),
        (npz(x=np.zeros(1 << 20, np.float32)), "bytes, more than 4096"),
        (save({"z": X}), "there is no `x`; found z"),
    ],
)
def test_a_bad_body_is_refused_with_the_reason(body, problem):
    with pytest.raises(DataError, match=problem):
        read(body)


def test_an_array_that_claims_to_be_huge_takes_no_memory():
    with pytest.raises(DataError, match="do not match an array of shape"):
        read(npy(X.numpy()).replace(b"(2, 3)", b"(99999999999,)").replace(b" " * 8 + b"\n", b"\n", 1) + b" " * 8)


@given(st.binary(max_size=200), st.sampled_from([b"", b"PK\x03\x04", b"\x93NUMPY\x01\x00", b"\x08" + bytes(7) + b"{"]))
def test_any_bytes_are_inputs_or_refused(body, start):
    with suppress(DataError):
        assert read(start + body).dim()
