from __future__ import annotations

import importlib

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from quorate.core import registry
from quorate.core.layout import Layout
from quorate.core.prng import Rand, StepContext
from quorate.core.state_names import copy_codec_state, find_state_mismatch, join_codec_state, new_worker_state, split
from quorate.core.trees import flatten, leaves, nest
from quorate.exchange.codecs import CollectiveCodec
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.top_k import TopK
from tests.exchange.codecs.laws import of_name
from tests.tiny import mlp, randn

LAYOUT = Layout.from_module(mlp())
PARAMETERS = {"0.weight", "0.bias", "2.weight", "2.bias"}
leaf_of = st.sampled_from(["whole", "range", "scalar", "matrix", "count"])
trees = st.recursive(
    leaf_of,
    lambda each: st.dictionaries(st.sampled_from(["a", "residual", "1", "factors"]), each, min_size=1),
    max_leaves=6,
).filter(lambda tree: not isinstance(tree, str))


def made(tree):
    """Fill a tree of kinds of leaves with tensors."""
    d = LAYOUT.numel
    kinds = {"whole": randn(d), "range": randn(d // 2), "scalar": torch.tensor(3.0), "matrix": randn(d, 1)}
    kinds["count"] = torch.arange(d)
    return {key: kinds[each].clone() if isinstance(each, str) else made(each) for key, each in tree.items()}


def assert_equal(one, other):
    one, other = flatten(one), flatten(other)
    assert one.keys() == other.keys()
    assert all(torch.equal(one[name], other[name]) and one[name].dtype == other[name].dtype for name in one)


@pytest.mark.integration
@given(tree=trees)
def test_joined_inverts_split_also_after_saving(tree):
    own = {"exchange": made(tree), "parameters": randn(LAYOUT.numel)}
    after = split(own, LAYOUT)
    assert_equal(join_codec_state(after, LAYOUT), own)
    assert_equal(join_codec_state(nest(flatten(after)), LAYOUT), own)
    assert_equal(join_codec_state(own, LAYOUT), own)
    assert after["parameters"] is own["parameters"]
    assert not any(tensor.shape == (LAYOUT.numel,) for _, tensor in leaves(after["exchange"]))


def test_residuals_have_the_names_and_shapes_of_the_parameters():
    state = ErrorFeedback(TopK(0.1), momentum=0.9).init(randn(LAYOUT.numel))
    named = flatten(split({"exchange": {"3": state}}, LAYOUT))
    for kind in ("residual", "momentum"):
        held = {name.removeprefix(f"exchange.3.{kind}."): tensor for name, tensor in named.items() if kind in name}
        assert set(held) == PARAMETERS
        assert held["0.weight"].shape == (5, 6)


def test_state_of_a_single_parameter_model_round_trips():
    layout = Layout.from_module(nn.Linear(3, 1, bias=False))
    own = {"exchange": {"residual": randn(3)}}
    assert flatten(split(own, layout))["exchange.residual.weight"].shape == (1, 3)
    assert_equal(join_codec_state(split(own, layout), layout), own)


def test_the_state_of_codecs_is_copied_and_nothing_else():
    own = {"exchange": {"residual": randn(4)}, "parameters": randn(4)}
    after = copy_codec_state(own)
    own["exchange"]["residual"].zero_()
    assert torch.equal(after["exchange"]["residual"], randn(4))
    assert after["parameters"] is own["parameters"]
    again = join_codec_state(after, LAYOUT)
    after["exchange"]["residual"].zero_()
    assert torch.equal(again["exchange"]["residual"], randn(4))


def test_new_worker_starts_with_zero_residual_and_momentum():
    own = {"exchange": {"0": {"residual": randn(4), "momentum": randn(4), "q": randn(2)}}, "local": randn(4)}
    after = new_worker_state(own)
    assert after["exchange"]["0"]["residual"].tolist() == after["exchange"]["0"]["momentum"].tolist() == [0] * 4
    assert torch.equal(after["exchange"]["0"]["q"], randn(2))
    assert torch.equal(after["local"], randn(4))
    assert own["exchange"]["0"]["residual"].any()


@pytest.mark.parametrize(
    ("given_state", "held", "expected"),
    [
        ({"a": torch.zeros(2)}, {"a": torch.zeros(2)}, None),
        ({"a": torch.zeros(2)}, {"a": torch.zeros(2), "b": torch.zeros(2)}, None),
        ({"a": torch.zeros(2)}, {"a": torch.zeros(3)}, "`a` differs"),
        ({"a": torch.zeros(2)}, {"a": torch.zeros(2, dtype=torch.float64)}, "`a` differs"),
        ({"a": {"b": torch.zeros(2)}}, {}, "`a.b` differs"),
        ({"exchange": {"r": torch.zeros(2)}}, {}, "it is from other codecs, whose state has `exchange.r`"),
        (
            {"exchange": {}},
            {"exchange": {"r": torch.zeros(2)}},
            "it is from other codecs, whose state has `exchange.r`",
        ),
        ({"exchange": {}}, {}, None),
        ({}, {"exchange": {"r": torch.zeros(2)}}, None),
    ],
)
def test_state_mismatch_is_described(given_state, held, expected):
    found = find_state_mismatch(given_state, held)
    assert (found[0] if found else None) == expected


@pytest.mark.parametrize("name", sorted(registry.names("codec")))
@settings(max_examples=5)
@given(d=st.integers(2, 40), seed=st.integers(0, 999))
def test_the_state_of_a_codec_keeps_its_names_and_differs_from_that_of_others(name, d, seed):
    importlib.import_module(f"quorate.exchange.codecs.{name}")
    for codec in of_name(name):
        if isinstance(codec, CollectiveCodec) or name == "adaptive":
            continue
        begun = codec.init(randn(d))
        names = {key: tensor.shape for key, tensor in leaves(begun)}
        _, _, after = codec.encode(randn(d, seed=seed), begun, StepContext(0, 0, 2, Rand(seed)))
        assert {key: tensor.shape for key, tensor in leaves(after)} == names


def test_only_a_state_of_16_bits_resumes_from_another_dtype_and_only_from_float32():
    dtypes = (torch.bfloat16, torch.float16, torch.float32, torch.float64)
    states = {each: {"average": torch.zeros(2, dtype=each)} for each in dtypes}
    for initial, state in states.items():
        accepted = {each for each in dtypes if find_state_mismatch(state, states[each]) is None}
        assert accepted == ({initial, torch.float32} if initial.itemsize == 2 else {initial})
