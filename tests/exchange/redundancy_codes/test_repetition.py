from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.errors import RunError
from quorate.core.messages import Incompatible
from quorate.exchange.redundancy_codes.repetition import Repetition
from quorate.exchange.replica_votes import digest
from tests.exchange.redundancy_codes.forgeries import KINDS, gradients, honest_results, relative_error, with_forged


@pytest.mark.integration
@settings(deadline=None, max_examples=60)
@given(
    s=st.integers(1, 3),
    groups=st.integers(1, 4),
    d=st.integers(1, 30),
    kinds=st.lists(st.sampled_from(KINDS), min_size=4, max_size=4),
    seed=st.integers(0, 10**6),
)
def test_up_to_s_forged_results_in_every_group_change_no_bit(s, groups, d, kinds, seed):
    code, n = Repetition(s), groups * (2 * s + 1)
    honest = honest_results(code, gradients(n, d, seed))
    results, byzantine = honest, []
    for group, kind in zip(code.groups(n), kinds, strict=False):
        chosen = torch.randperm(len(group), generator=torch.Generator().manual_seed(seed))[:s].tolist()
        results = with_forged(results, [group[index] for index in chosen], kind, seed)
        byzantine += [group[index] for index in chosen if kind != "missing"]
    decoded = code.decode(results, honest[0])
    assert torch.equal(decoded.mean, code.decode(honest, honest[0]).mean)
    assert decoded.faulty == tuple(sorted(byzantine))


def test_is_the_mean_of_all_batches():
    batches = gradients(15, 1000, 3)
    code = Repetition(2)
    assert relative_error(code.decode(honest_results(code, batches), batches[0]).mean, batches) < 2e-7


def test_sums_in_the_order_of_batches():
    batches = torch.tensor([[1e8], [1.0], [-1e8]])
    assert Repetition(1).encode(list(batches), 3, 0).item() == ((torch.tensor(1e8) + 1) + torch.tensor(-1e8)).item()


def test_different_forged_results_of_a_group_are_detected():
    code = Repetition(1)
    results = honest_results(code, gradients(6, 4, 0))
    results[4], results[5] = results[4] + 1, results[5] + 2
    with pytest.raises(RunError, match=r"group 1 \(ranks 3, 4, 5\) has no majority: at most 1 of its 3 results agree"):
        code.decode(results, results[0])


def test_a_forged_and_a_missing_result_are_too_many_for_a_group_of_three():
    code = Repetition(1)
    results = honest_results(code, gradients(3, 4, 0))
    with pytest.raises(RunError, match="group 0"):
        code.decode([None, results[1] + 1, results[2]], results[0])


def test_a_majority_that_is_not_finite_is_refused():
    code = Repetition(1)
    honest = honest_results(code, gradients(6, 4, 0) * torch.inf)
    with pytest.raises(RunError, match="the majority of group 0 sent a gradient that is not finite"):
        code.decode(honest, honest[0])


@pytest.mark.parametrize(("s", "n", "nearest"), [(1, 10, 9), (1, 11, 12), (2, 6, 5), (2, 3, 5), (5, 45, 44), (1, 1, 3)])
def test_refuses_a_number_of_workers_that_is_no_multiple_with_the_nearest_that_is(s, n, nearest):
    with pytest.raises(
        Incompatible, match=f"groups of {2 * s + 1}, but {n} is not a multiple.*\nhint: workers = {nearest}"
    ):
        Repetition(s).batches(n, 0)


def test_votes_by_digests():
    code, batches = Repetition(1), gradients(9, 40, 5)
    honest = honest_results(code, batches)
    results = with_forged(honest, [1, 3, 8], "small", 0)
    vote = code.vote([None if rank == 8 else digest(each) for rank, each in enumerate(results)])
    assert vote.majorities == ((0, 2), (4, 5), (6, 7))
    assert vote.faulty == (1, 3)
    winners = [results[party[0]] for party in vote.majorities]
    assert torch.equal(code.mean(winners), code.decode(honest, honest[0]).mean)


def test_refuses_a_vote_by_digests_with_a_tolerance():
    code = Repetition(1, tolerance=1e-6)
    assert not code.by_digest
    with pytest.raises(RunError, match="tolerance = 0"):
        code.vote([digest(torch.zeros(2))] * 3)


@pytest.mark.integration
@settings(deadline=None, max_examples=60)
@given(
    s=st.integers(1, 2),
    d=st.integers(20, 60),
    kind=st.sampled_from(["reversed", "huge", "zero", "nan", "infinity", "missing"]),
    seed=st.integers(0, 10**6),
    size=st.sampled_from([1e-30, 1.0, 1e25]),
)
def test_replicas_that_differ_by_rounding_agree_within_a_tolerance(s, d, kind, seed, size):
    code, n = Repetition(s, tolerance=1e-4), 2 * (2 * s + 1)
    honest = honest_results(code, size * gradients(n, d, seed))
    noisy = [each * (1 + 1e-6 * gradients(1, d, rank)[0]) for rank, each in enumerate(honest)]
    byzantine = list(range(s))
    decoded = code.decode(with_forged(noisy, byzantine, kind, seed), honest[0])
    assert decoded.faulty == (() if kind == "missing" else tuple(byzantine))
    exact = code.decode(honest, honest[0]).mean
    assert (decoded.mean.double() - exact.double()).norm() < 1e-3 * exact.double().norm()


def test_results_of_zeros_agree_within_a_tolerance():
    code = Repetition(1, tolerance=1e-4)
    decoded = code.decode([torch.zeros(3), torch.zeros(3), torch.ones(3)], torch.zeros(3))
    assert torch.equal(decoded.mean, torch.zeros(3))
    assert decoded.faulty == (2,)


def test_results_that_differ_by_more_than_the_tolerance_have_no_majority():
    results = list(gradients(3, 50, 0))
    with pytest.raises(RunError, match="no majority"):
        Repetition(1, tolerance=1e-4).decode(results, results[0])
    with pytest.raises(RunError, match="no majority"):
        Repetition(1, tolerance=1e-4).decode([results[0] * torch.nan] * 3, results[0])


def test_a_forged_result_within_the_tolerance_has_a_bounded_effect_and_no_worker_is_faulty():
    code = Repetition(1, tolerance=0.01)
    honest = torch.ones(100)
    results = [honest, honest * 1.004, honest * 1.0139]
    decoded = code.decode(results, honest)
    assert decoded.faulty == ()
    assert abs(float(decoded.mean[0]) * 3 - 1) < 0.015
