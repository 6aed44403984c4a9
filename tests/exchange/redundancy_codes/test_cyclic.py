from __future__ import annotations

from itertools import pairwise

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.errors import RunError
from quorate.core.messages import Incompatible
from quorate.exchange.redundancy_codes.cyclic import Cyclic, _circle_position
from tests.exchange.redundancy_codes.forgeries import KINDS, gradients, honest_results, relative_error, with_forged
from tests.tiny import randn


def decoded(code, batches, byzantine, kind, seed):
    results = with_forged(honest_results(code, batches), byzantine, kind, seed)
    return code.decode(results, batches[0])


workers = st.integers(1, 4).flatmap(lambda s: st.tuples(st.just(s), st.integers(2 * s + 1, 21)))


@pytest.mark.slow
@settings(deadline=None, max_examples=150)
@given(s_n=workers, kind=st.sampled_from(KINDS), seed=st.integers(0, 10**6), real=st.booleans(), data=st.data())
def test_up_to_s_forged_results_of_any_kind_are_located_and_change_no_more_than_rounding(s_n, kind, seed, real, data):
    s, n = s_n
    numbers = "real" if real and n % 2 else "complex"
    byzantine = data.draw(st.lists(st.integers(0, n - 1), max_size=s, unique=True), label="byzantine")
    batches = gradients(n, 50, seed)
    found = decoded(Cyclic(s, numbers=numbers), batches, byzantine, kind, seed)
    assert found.faulty == (() if kind == "missing" else tuple(sorted(byzantine)))
    assert relative_error(found.mean, batches) < (1e-5 if numbers == "real" else 1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("numbers", ["real", "complex"])
@pytest.mark.parametrize("s", [1, 3, 5, 8])
def test_locates_s_of_45_for_any_ranks(s, numbers, kind):
    code = Cyclic(s, numbers=numbers)
    for seed in range(3):
        batches = gradients(45, 60, seed)
        byzantine = torch.randperm(45, generator=torch.Generator().manual_seed(seed))[:s].tolist()
        for ranks in (sorted(byzantine), list(range(seed, seed + s))):
            found = decoded(code, batches, ranks, kind, seed)
            assert found.faulty == (() if kind == "missing" else tuple(ranks))
            assert relative_error(found.mean, batches) < (1e-7 if numbers == "complex" else 1e-6)


@pytest.mark.integration
@settings(deadline=None, max_examples=40)
@given(s_n=workers, seed=st.integers(0, 10**6))
def test_double_transport_is_exact_to_double_precision(s_n, seed):
    s, n = s_n
    batches = gradients(n, 20, seed).double() + 1e-9 * randn(n, 20, seed=seed).double()
    found = decoded(Cyclic(s, "double"), batches, [0], "reversed", seed)
    assert found.faulty == (0,)
    assert relative_error(found.mean, batches) < 1e-11


@pytest.mark.integration
def test_errors_of_very_different_magnitudes_are_all_located():
    code, batches = Cyclic(5), gradients(45, 80, 4)
    results = honest_results(code, batches)
    for index, rank in enumerate((3, 9, 21, 30, 41)):
        results[rank] = results[rank] + 10.0 ** (30 - 8 * index) * randn(160, seed=index)
    found = code.decode(results, batches[0])
    assert found.faulty == (3, 9, 21, 30, 41)
    assert relative_error(found.mean, batches) < 1e-7


@pytest.mark.slow
@pytest.mark.parametrize(("s", "n", "more"), [(1, 9, 1), (2, 15, 1), (3, 20, 2), (5, 45, 3)])
def test_more_than_s_forged_results_are_detected(s, n, more):
    for seed in range(2):
        for kind in ("reversed", "small", "constant", "nan"):
            with pytest.raises(
                RunError, match=f"more than s = {s} of {n} results are wrong or missing\nhint: s = {s + 1}"
            ):
                decoded(Cyclic(s), gradients(n, 30, seed), list(range(s + more)), kind, seed)


def test_missing_results_count_among_the_s():
    code, batches = Cyclic(2), gradients(11, 30, 0)
    results = with_forged(honest_results(code, batches), [4], "missing", 0)
    found = code.decode(with_forged(results, [7], "small", 0), batches[0])
    assert found.faulty == (7,)
    assert relative_error(found.mean, batches) < 1e-6
    with pytest.raises(RunError, match="more than s = 2"):
        code.decode(with_forged(results, [0, 7], "small", 0), batches[0])
    with pytest.raises(RunError, match="more than s = 2"):
        code.decode([None] * 3 + results[3:], batches[0])
    with pytest.raises(RunError, match="more than s = 2"):
        code.decode([None] * 11, batches[0])


@pytest.mark.slow
@settings(deadline=None, max_examples=40)
@given(seed=st.integers(0, 10**6), size=st.sampled_from([0.0, 1e-44, 1e-40, 1e-20, 1e20, 1e37]))
def test_rounding_makes_no_worker_faulty(seed, size):
    for code in (Cyclic(2), Cyclic(2, numbers="real")):
        batches = size * gradients(11, 7, seed)
        assert code.decode(honest_results(code, batches), batches[0]).faulty == ()
        assert decoded(code, batches, [1, 5], "constant", 0).faulty == (1, 5)


def test_gradients_that_differ_by_rounding_need_a_tolerance():
    batches = gradients(15, 200, 0)
    results = []
    for rank in range(15):
        noisy = batches * (1 + 1e-6 * randn(15, 200, seed=rank))
        code = Cyclic(2)
        results.append(code.encode([noisy[batch] for batch in code.batches(15, rank)], 15, rank))
    with pytest.raises(RunError, match="set `tolerance`"):
        Cyclic(2).decode(results, batches[0])
    tolerant = Cyclic(2, tolerance=1e-5)
    assert tolerant.decode(results, batches[0]).faulty == ()
    found = tolerant.decode(with_forged(results, [2, 3], "small", 0), batches[0])
    assert found.faulty == (2, 3)
    assert relative_error(found.mean, batches) < 1e-5


def test_a_result_with_real_numbers_is_as_long_as_a_gradient():
    for n, numbers, length in ((9, "real", 7), (8, "complex", 14), (9, "complex", 14)):
        (first, *_) = honest_results(Cyclic(1, numbers=numbers), gradients(n, 7, 0))
        assert (first.shape, first.dtype) == ((length,), torch.float32)


def test_2s_plus_1_workers_compute_all_batches_each():
    assert Cyclic(2).batches(5, 3) == (0, 1, 2, 3, 4)


def test_neighbouring_ranks_are_far_apart_on_the_circle():
    for n in range(10, 60):
        nodes = [_circle_position(n, rank) for rank in range(n)]
        assert sorted(nodes) == list(range(n))
        steps = {(other - one) % n for one, other in pairwise(nodes)}
        assert all(n / 4 <= step <= n * 3 / 4 for step in steps)


@pytest.mark.parametrize(
    ("code", "n", "message"),
    [
        (Cyclic(3), 6, "cyclic with s = 3 needs at least 7 workers, got 6\nhint: s = 2"),
        (
            Cyclic(1, numbers="real"),
            8,
            'an odd number of workers, got 8\nhint: numbers = "complex", or workers = 9',
        ),
    ],
)
def test_refuses_a_number_of_workers_for_which_there_is_no_code(code, n, message):
    with pytest.raises(Incompatible, match=message):
        code.batches(n, 0)
