from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.errors import RecipeError, RunError
from quorate.core.messages import (
    Incompatible,
    MessageProperties,
    Ragged,
    Visibility,
    describe_message,
    require,
    size_in_bytes,
    validate_ragged,
)


def test_uncompressed_updates_are_visible_and_summable():
    assert MessageProperties() == MessageProperties("real", True, True, Visibility.INDIVIDUAL, float("inf"), False)


def test_individual_visibility_includes_that_of_the_aggregate():
    assert Visibility.INDIVIDUAL > Visibility.AGGREGATE_ONLY


def test_an_unmet_requirement_is_an_error_with_a_hint():
    require(True, "not shown")
    with pytest.raises(Incompatible) as error:
        require(False, "masks need integers", "put fixed_point before it")
    assert str(error.value) == "masks need integers\nhint: put fixed_point before it"
    assert isinstance(error.value, RecipeError)


dtypes = st.sampled_from([(torch.float64, 8), (torch.float32, 4), (torch.bfloat16, 2), (torch.uint8, 1)])


@given(parts=st.lists(st.tuples(st.lists(st.integers(0, 5), max_size=3), dtypes), max_size=4))
@settings(deadline=None)
def test_a_message_is_as_long_as_its_tensors(parts):
    message = tuple(torch.zeros(shape, dtype=dtype) for shape, (dtype, _) in parts)
    slow = sum(len(tensor.flatten().tolist()) * size for tensor, (_, (_, size)) in zip(message, parts, strict=True))
    assert size_in_bytes(message) == slow


def test_a_view_counts_only_its_own_entries():
    assert size_in_bytes((torch.zeros(100)[:3],)) == 12


def test_a_ragged_message_is_described_without_its_rows():
    message = Ragged((torch.zeros(3, 17), torch.zeros(5, dtype=torch.int64)))
    assert describe_message(message) == "float32[*, 17], int64[*]"
    assert describe_message(tuple(message)) == "float32[3, 17], int64[5]"


@pytest.mark.parametrize(
    ("tensors", "tag", "expected"),
    [
        ([torch.zeros(3)], 0, "needs a tag of 1 or more"),
        ([torch.zeros(3)] * 7, 1, "at most 6 tensors"),
        ([torch.tensor(1.0)], 1, "none a scalar"),
        ([torch.zeros(1).expand(1 << 28, 2)], 1, "send it in pieces"),
    ],
)
def test_ragged_messages_that_no_engine_carries_are_refused(tensors, tag, expected):
    with pytest.raises(RunError, match=expected):
        validate_ragged(Ragged(tensors), tag)
    if tag == 0:
        validate_ragged(tuple(tensors), tag)
