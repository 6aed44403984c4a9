from __future__ import annotations

import ast
import importlib
import math
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.errors import QuorateError
from quorate.core.layout import Layout
from quorate.exchange import codecs
from quorate.exchange.codecs import Plain
from quorate.exchange.codecs.chain import Chain
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.codecs.int8 import Int8
from quorate.exchange.codecs.natural import Natural
from quorate.exchange.codecs.power_sgd import PowerSgd
from quorate.exchange.codecs.top_k import TopK
from tests.exchange.codecs.contraction import Contraction, contraction
from tests.exchange.codecs.laws import NAMES, of_name
from tests.tiny import classes, randn


@dataclass(frozen=True)
class Halved(Plain):
    times: int = 1
    memory: tuple = field(default=(), repr=False)


class Bare(Plain):
    pass


@pytest.mark.parametrize(
    ("codec", "name"),
    [
        (TopK(), "top_k"),
        (TopK(0.25), "top_k(ratio=0.25)"),
        (Int8(stochastic=True), "int8(stochastic=True)"),
        (PowerSgd(rank=2, warm_start=False), "power_sgd(rank=2, warm_start=False)"),
        (Chain(()), "identity"),
        (Chain((TopK(0.25), Int8())), "top_k(ratio=0.25), then int8"),
        (ErrorFeedback(TopK(0.25), momentum=0.9), "error_feedback(top_k(ratio=0.25), momentum=0.9)"),
        (ErrorFeedback(Chain((TopK(), Int8()))), "error_feedback(top_k, then int8)"),
        (Halved(2, memory=(1, 2)), "Halved(times=2)"),
        (Bare(), "Bare"),
        (ErrorFeedback(Identity()), "error_feedback(identity)"),
    ],
)
def test_messages_show_the_name_in_recipes_and_the_settings_that_are_no_defaults(codec, name):
    assert str(codec) == f"{codec}" == name


@pytest.mark.parametrize("name", [name for name in NAMES if name != "chain"])
def test_every_codec_begins_with_its_name(name):
    for codec in of_name(name):
        assert str(codec).partition("(")[0] == name


@pytest.mark.parametrize("name", NAMES)
def test_importing_a_codec_imports_no_other(name):
    """Except for chains and error feedback, which are codecs of codecs."""
    module = importlib.import_module(f"quorate.exchange.codecs.{name}")
    top = [each for each in ast.parse(Path(str(module.__file__)).read_text()).body if isinstance(each, ast.ImportFrom)]
    others = {str(each.module).rpartition(".")[2] for each in top if str(each.module).startswith(codecs.__name__)}
    assert others & set(NAMES) <= {"chain": {"identity"}, "error_feedback": {"chain"}}.get(name, set())


def test_a_codec_with_a_layout_keeps_its_name():
    layout = Layout.from_module(classes().model())
    assert str(PowerSgd(rank=2).laid_out(layout)) == "power_sgd(rank=2)"


@given(d=st.integers(1, 200), ratio=st.floats(0.01, 1.0), seed=st.integers(0, 999))
def test_the_error_of_top_k_is_the_norm_of_the_smaller_entries(d, ratio, seed):
    x, codec = randn(d, seed=seed, dtype=torch.float64), TopK(ratio)
    k = codec.at_most(d)
    squares = x.square().sort(descending=True).values
    found = contraction(codec, x)
    assert found.measured == pytest.approx(float(squares[k:].sum() / squares.sum()), abs=1e-12)
    assert found.measured <= found.bound + 1e-12 == 1 - k / d + 1e-12


def test_bell_shaped_updates_lose_less_than_the_tighter_bound():
    x = randn(100_000)
    for ratio in (0.001, 0.01, 0.1):
        found = contraction(TopK(ratio), x)
        assert found.bell_shaped_bound == pytest.approx((1 - ratio) ** 2)
        assert found.measured < found.bell_shaped_bound < found.bound


def test_an_update_that_is_not_bell_shaped_may_lose_more():
    found = contraction(TopK(0.5), torch.ones(10))
    assert (found.measured, found.bound) == (pytest.approx(0.5), 0.5)
    assert found.bell_shaped_bound == 0.25


def test_contraction_of_collective_codecs_and_of_those_without_a_tighter_bound():
    left, right = randn(40, 1), randn(1, 40, seed=1)
    thin = contraction(PowerSgd(rank=1), (left @ right).flatten())
    assert thin.measured < 1e-6
    assert contraction(Int8(), randn(9)).bell_shaped_bound is None
    assert contraction(Identity(), randn(9)) == Contraction(0.0, 0.0, None)
    assert math.isinf(contraction(Chain((Natural(), Natural())), randn(0)).bound)


def test_error_feedback_contracts_like_its_codec_in_the_first_step():
    x = randn(50)
    assert contraction(ErrorFeedback(TopK(0.1)), x).measured == contraction(TopK(0.1), x).measured


def test_the_draw_is_given_by_the_seed_and_the_update_is_only_read():
    x = randn(100)
    before = x.clone()
    assert contraction(Natural(), x, seed=1) == contraction(Natural(), x, seed=1)
    assert contraction(Natural(), x, seed=1) != contraction(Natural(), x, seed=2)
    assert torch.equal(x, before)


@pytest.mark.parametrize("x", [torch.tensor([1.0, math.nan]), torch.tensor([math.inf]), torch.ones(2, 2)])
def test_other_values_than_vectors_of_finite_numbers_are_refused(x):
    with pytest.raises(QuorateError, match="contraction needs finite numbers of shape"):
        contraction(Identity(), x)
