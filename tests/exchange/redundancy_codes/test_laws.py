"""Laws of every redundancy code; a new file in `quorate/exchange/redundancy_codes` is tested automatically."""

from __future__ import annotations

import importlib

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core import registry
from quorate.core.messages import Incompatible
from tests.exchange.redundancy_codes.forgeries import (
    KINDS,
    forged,
    gradients,
    honest_results,
    relative_error,
    with_forged,
)

NAMES = sorted(registry.names("code"))


def examples(name):
    return getattr(importlib.import_module(f"quorate.exchange.redundancy_codes.{name}"), "EXAMPLES", ()) or (
        registry.find("code", name)(),
    )


def exists(code, n):
    try:
        code.batches(n, 0)
    except Incompatible:
        return False
    return True


def sizes(code):
    """Return up to how many workers a law is checked with: all sizes of at most 16 that the code exists for."""
    return [n for n in range(1, 17) if exists(code, n)]


CODES = [pytest.param(code, id=repr(code)) for name in NAMES for code in examples(name)]
law = pytest.mark.parametrize("code", CODES)


def identifies(code):
    """Return whether a code identifies faulty workers: DETOX only if Byzantine ones can't be a group's majority."""
    return 2 * code.s < code.r if hasattr(code, "r") else True


def test_components_are_discovered():
    assert {"cyclic", "detox", "repetition"} <= set(NAMES)


@law
def test_all_workers_compute_equally_many_batches_and_each_batch_has_equally_many_workers(code):
    assert sizes(code)
    for n in sizes(code):
        held = [code.batches(n, rank) for rank in range(n)]
        assert len({len(each) for each in held}) == 1
        assert all(list(each) == sorted(set(each)) for each in held)
        assert {sum(batch in each for each in held) for batch in range(n)} == {len(held[0])}


@pytest.mark.slow
@law
@settings(deadline=None, max_examples=15)
@given(data=st.data(), d=st.integers(1, 40), seed=st.integers(0, 10**6))
def test_only_byzantine_workers_are_faulty(code, data, d, seed):
    n = data.draw(st.sampled_from(sizes(code)), label="n")
    byzantine = data.draw(st.lists(st.integers(0, n - 1), max_size=code.s, unique=True), label="byzantine")
    kind = data.draw(st.sampled_from(KINDS), label="kind")
    honest = honest_results(code, gradients(n, d, seed))
    results = with_forged(honest, byzantine, kind, seed)
    without, decoded = code.decode(honest, torch.empty(d)), code.decode(results, torch.empty(d))
    assert without.faulty == ()
    assert set(decoded.faulty) <= set(byzantine)
    if kind != "missing" and identifies(code):
        clearly = [
            rank
            for rank in byzantine
            if relative_error(results[rank], honest[rank][None]) > 1e-3 or kind in ("nan", "infinity")
        ]
        assert set(clearly) <= set(decoded.faulty)
    if kind == "missing":
        assert decoded.faulty == ()


@pytest.mark.integration
@law
def test_without_byzantine_workers_it_is_the_mean_up_to_rounding(code):
    for n in sizes(code):
        batches = torch.ones(n, 1) * gradients(1, 9, n)
        mean = code.decode(honest_results(code, batches), batches[0]).mean
        torch.testing.assert_close(mean, batches[0], rtol=1e-5, atol=1e-6)
        assert mean.dtype == torch.float32


@law
def test_changes_no_argument_and_shares_no_memory(code):
    n = sizes(code)[-1]
    batches = gradients(n, 6, 0)
    before = batches.clone()
    honest = honest_results(code, batches)
    kept = [each.clone() for each in honest]
    code.decode(honest, batches[0]).mean.zero_()
    for each in honest_results(code, batches):
        each.zero_()
    assert torch.equal(batches, before)
    assert all(torch.equal(one, other) for one, other in zip(honest, kept, strict=True))


@pytest.mark.parametrize("code", [each for each in CODES if each.values[0].s])
@pytest.mark.parametrize(
    "malformed", [torch.zeros(3), torch.zeros(0), torch.zeros(6, dtype=torch.int64), torch.zeros(2, 3)]
)
def test_a_result_of_another_shape_or_dtype_is_faulty(code, malformed):
    n = sizes(code)[-1]
    batches = gradients(n, 6, 1)
    honest = honest_results(code, batches)
    decoded = code.decode([malformed, *honest[1:]], batches[0])
    assert decoded.faulty == (0,)


@pytest.mark.slow
@law
@pytest.mark.parametrize("kind", ["small", "missing"])
def test_the_bits_do_not_depend_on_the_number_of_threads(code, kind):
    n, d = sizes(code)[-1], 70_000
    results = with_forged(honest_results(code, gradients(n, d, 0)), list(range(code.s)), kind, 0)
    found = []
    for threads in (1, 2):
        torch.set_num_threads(threads)
        found.append(code.decode(results, torch.empty(d)).mean)
    torch.set_num_threads(1)
    assert torch.equal(*found)


@law
def test_accepts_gradients_of_any_float_dtype(code):
    n = sizes(code)[0]
    for dtype in (torch.float16, torch.bfloat16, torch.float64):
        batches = gradients(n, 5, 2, dtype)
        mean = code.decode(honest_results(code, batches), batches[0]).mean
        assert (mean.dtype, mean.shape) == (dtype, (5,))


def test_forged_results_differ_from_honest_ones():
    honest = gradients(1, 4, 0)[0]
    made = [forged(kind, honest, 1, 0) for kind in KINDS]
    assert all(each is None or not torch.equal(each, honest) for each in made)
