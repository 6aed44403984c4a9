"""Laws of every robust aggregator, alone and after every pre-aggregator; a new file is tested automatically.

An aggregator F is (f, kappa)-robust if, for any n updates and all S of n - f of them, |F - mean of S|^2 is at largest_f
kappa times the mean of |x_i - mean of S|^2 over S. Source: Allouah, Farhadkhani, Guerraoui, Gupta, Pinot and Stephan,
"Fixing by mixing: a recipe for optimal Byzantine ML under heterogeneity", AISTATS 2023, definition 2.
"""

from __future__ import annotations

from itertools import combinations

import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from quorate.core import registry
from quorate.core.errors import RunError
from quorate.exchange.aggregators import configured_f, max_byzantine
from quorate.exchange.aggregators.common.cache_blocks import BLOCK
from tests.exchange.aggregators.robust import (
    FORGERIES,
    PRE,
    ROBUST,
    allowed,
    attacked_updates,
    examples,
    pre_rule,
    rule,
)
from tests.threads import on_threads
from tests.tiny import randn

KAPPA = {
    # Source as above, table 1.
    "trimmed_mean": lambda n, f: 6 * f / (n - 2 * f) * (1 + f / (n - 2 * f)),
    "median": lambda n, f: 4 * (1 + f / (n - 2 * f)) ** 2,
    "geometric_median": lambda n, f: 4 * (1 + f / (n - 2 * f)) ** 2,
    # As there, but over the n - f - 2 nearest others, n - 2f - 1 of which, with itself, are honest. The scores of the
    # n - f best sum up to no more than those of the honest, so that their mean obeys the same bound.
    "krum": lambda n, f: 6 * (n - f) / (n - 2 * f - 1),
    "multi_krum": lambda n, f: 6 * (n - f) / (n - 2 * f - 1),
    # f values are exchanged for others that are at largest_f twice the diameter of S away, diameter^2 <= 2 sum over S.
    "meamed": lambda n, f: 8 * f**2 / (n - f),
    "mda": lambda n, f: 8 * f**2 / (n - f),
    # Both means are within sqrt(f / (n - 2f) * largest eigenvalue of the covariance in S) of that of the intersection.
    "smea": lambda n, f: 4 * f / (n - 2 * f),
}
UNBOUNDED = {
    "bulyan": "no constant is known to us",
    "caf": "its constant could not be checked",
    "centered_clipping": "depends on the starting point and on the radius",
    "dnc": "its constant could not be checked",
    "fltrust": "it follows the own update, not the mean of a set",
    "monna": "only for sets that contain the own update",
}
"""Rules whose constant is not known, and why."""
KAPPA_AFTER = {
    # Lemma 1 of the same source.
    "nearest_neighbor_mixing": lambda n, f, kappa: 8 * f / (n - f) * (kappa + 1),
    # See `quorate.exchange.pre_aggregators.adaptive_clipping`.
    "adaptive_clipping": lambda n, f, kappa: kappa + 2 * f / (n - 2 * f),
}
UNBOUNDED_AFTER = {
    "bucketing": "holds on average over permutations only",
    "norm_clipping": "moves honest updates by any amount",
}
"""Pre-aggregators that keep no worst-case constant, and why."""

names = pytest.mark.parametrize("name", ROBUST)
few = settings(max_examples=6, suppress_health_check=[HealthCheck.too_slow])
kinds = st.sampled_from(sorted(FORGERIES))
drawn = given(
    n=st.integers(7, 9),
    largest_f=st.integers(0, 4),
    seed=st.integers(0, 10**6),
    kind=kinds,
)
HUGE = {"1e38", "1e38 of any sign", "largest", "different", "squares overflow", "one coordinate"}
"""Forgeries in which a shift is lost by rounding."""
TRUSTING = {"fltrust", "monna"}
PAIRS = [(name, None) for name in ROBUST] + [
    (name, before) for name in ROBUST for before in PRE if name not in TRUSTING or before != "bucketing"
]
"""All but rules that trust an update after bucketing, which leaves no worker's own one at its index."""
pairs = pytest.mark.parametrize(("name", "before"), PAIRS)


def after(name, before, n, largest_f, scale=1.0, seed=0):
    """Return an aggregator after a pre-aggregator, if any, for n updates, and the f that both allow."""
    made, f = None, allowed(name, n, largest_f)
    if before == "bucketing":
        f = allowed(name, len(pre_rule(before, 0)(torch.zeros(n, 1))), f)
    elif before is not None:
        f = max(0, min(f, getattr(registry.find("pre_aggregator", before), "max_f", lambda n: n)(n)))
    made = rule(name, f, scale)
    if before is None:
        return made, f
    prepared = pre_rule(before, f, scale, seed)
    return lambda updates: made(prepared(updates)), f


def own_of(name):
    """Return the row that an aggregator trusts; None if it trusts none."""
    setting = registry.settings(registry.find("aggregator", name)).get("own")
    return None if setting is None else getattr(examples("aggregator", name)[0], "keywords", {}).get("own", 0)


def trusting(name, updates, honest):
    """Make the trusted row of an aggregator, if it has one, an honest update."""
    own = own_of(name)
    if own is not None and own not in honest:
        updates[[own, honest[0]]] = updates[[honest[0], own]]
        honest = sorted([own, *honest[1:]])
    return updates, honest


def close(a, b, tolerance=1e-7):
    torch.testing.assert_close(a, b, rtol=tolerance, atol=tolerance)


def exactness(name):
    """Return the relative precision of an aggregator; the steps of caf's filter amplify rounding."""
    return 1e-3 if name == "caf" else 1e-7


def test_every_rule_is_found_and_has_a_constant_or_a_reason():
    assert {"median", "trimmed_mean", "meamed", "centered_clipping"} <= set(ROBUST)
    assert {"bucketing", "norm_clipping", "adaptive_clipping"} <= set(PRE)
    assert set(ROBUST) <= set(KAPPA) | set(UNBOUNDED)
    assert set(PRE) <= set(KAPPA_AFTER) | set(UNBOUNDED_AFTER)


@pytest.mark.slow
@pairs
@few
@drawn
def test_is_equivariant_under_shifts_and_scales(name, before, n, largest_f, seed, kind):
    """Norm clipping, and rules that compare angles, are not equivariant under shifts.

    After pre-aggregators, distances are often equal, so that rounding, or the sign, decides which values Bulyan uses.
    With powers of two as scales, rounding does not change.
    """
    combined, f = after(name, before, n, largest_f, seed=seed)
    kind = "far" if kind in HUGE else kind
    updates, honest = attacked_updates(kind, n, 3, f, seed, torch.float64)
    updates, _ = trusting(name, updates, honest)
    shift = randn(3, seed=seed + 2, dtype=torch.float64)
    expected, ties = combined(updates), name == "bulyan" and before is not None
    if name != "fltrust" and before not in ("norm_clipping", "adaptive_clipping") and not ties:
        close(combined(updates + shift), expected + shift, exactness(name))
    for scale in (4.0, 2.0**-10) if ties else (-4.0, 1e-3):
        found = after(name, before, n, largest_f, abs(scale), seed)[0](scale * updates)
        close(found / scale, expected, exactness(name))


@pytest.mark.integration
@names
@few
@drawn
def test_the_order_of_workers_does_not_matter(name, n, largest_f, seed, kind):
    f = allowed(name, n, largest_f)
    updates, _ = trusting(name, *attacked_updates(kind, n, 3, f, seed, torch.float64))
    order = torch.randperm(n, generator=torch.Generator().manual_seed(seed + 1)).tolist()
    if (own := own_of(name)) is not None:
        order.remove(own)
        order.insert(own, own)
    close(rule(name, f)(updates[order]), rule(name, f)(updates), exactness(name))


@pytest.mark.slow
@pairs
@few
@drawn
def test_is_f_kappa_robust(name, before, n, largest_f, seed, kind):
    if name in UNBOUNDED or before in UNBOUNDED_AFTER:
        combined, f = after(name, before, n, largest_f, seed=seed)
        assert combined(attacked_updates("far", n, 3, f, seed, torch.float64)[0]).isfinite().all()
        return
    combined, f = after(name, before, n, largest_f)
    updates, honest = attacked_updates(kind, n, 3, f, seed, torch.float64)
    found, kappa = combined(updates), KAPPA[name](n, f)
    if before is not None:
        kappa = KAPPA_AFTER[before](n, f, kappa)
    finite = [row for row in range(n) if updates[row].isfinite().all()]
    for chosen in [honest, *combinations(finite, n - f)]:
        mean = updates[list(chosen)].mean(dim=0)
        spread = (updates[list(chosen)] - mean).square().sum(dim=1).mean()
        assert (found - mean).square().sum() <= (kappa + 1e-9) * spread * (1 + 1e-6) + 1e-20


@pytest.mark.integration
@pairs
@few
@drawn
def test_f_forged_updates_move_it_by_a_multiple_of_the_honest_diameter(name, before, n, largest_f, seed, kind):
    """In float32, where the square of 1e38 overflows; clipping may also move the result towards 0."""
    combined, f = after(name, before, n, largest_f, seed=seed)
    updates, honest = trusting(name, *attacked_updates(kind, n, 5, f, seed, torch.float32))
    before_it = updates.clone()
    found, true = combined(updates), updates[honest].double()
    assert found.isfinite().all()
    assert found.dtype == torch.float32
    assert torch.equal(updates.nan_to_num(nan=7.0), before_it.nan_to_num(nan=7.0))
    reach = torch.cdist(true, true).max() * (2 * n**0.5 + 2)
    if before in ("norm_clipping", "adaptive_clipping"):
        reach += 2 * true.norm(dim=1).max()
    assert (found.double() - true.mean(dim=0)).norm() <= reach


@pytest.mark.integration
@names
@few
@drawn
def test_of_equal_honest_updates_is_that_update(name, n, largest_f, seed, kind):
    f = allowed(name, n, largest_f)
    common = randn(1, 4, seed=seed)
    forged = FORGERIES[kind](common + 0.01 * randn(n - f, 4, seed=seed), f)
    updates, honest = torch.cat([forged, common.repeat(n - f, 1)]), list(range(f, n))
    updates, _ = trusting(name, updates, honest)
    found = rule(name, f)(updates)
    if name == "centered_clipping":
        settings = examples("aggregator", name)[0].keywords
        assert (found - common[0]).norm() <= settings["radius"] * settings.get("steps", 1) * f / n + 1e-5
    elif name == "fltrust":  # forgeries at an acute angle count, with the common length
        assert found @ common[0] > 0
        assert found.norm() <= common[0].norm() * (1 + 1e-5)
    else:
        close(found, common[0], 1e-5)


@names
def test_duplicate_updates_give_a_bounded_result(name):
    f = allowed(name, 9, 2)
    updates = randn(3, 4, dtype=torch.float64)[[0, 0, 0, 1, 1, 1, 2, 2, 2]]
    found = rule(name, f)(updates)
    assert (found - updates.mean(dim=0)).norm() <= torch.cdist(updates, updates).max()
    close(rule(name, f)(torch.zeros(9, 4)), torch.zeros(4))
    close(rule(name, f)(torch.full((9, 4), 1e-45)), torch.zeros(4))


@names
@pytest.mark.parametrize("n", [7, 12])
def test_refuses_an_f_beyond_the_breakdown_point_with_a_hint(name, n):
    function, updates = registry.find("aggregator", name), randn(n, 4)
    largest_f = max_byzantine(function, n)
    rule(name, largest_f)(updates)
    for f in (largest_f + 1, n, -1):
        with pytest.raises(RunError, match=f"^{name} ") as refused:
            rule(name, f)(updates)
        assert refused.value.hint == f"set f = {largest_f}"
    assert configured_f(rule(name, largest_f)) == largest_f


@names
def test_refuses_more_than_f_non_finite_updates_and_names_their_ranks(name):
    f, updates = allowed(name, 9, 1), randn(9, 4)
    updates[3, 1], updates[5], updates[8, 0] = torch.nan, torch.inf, -torch.inf
    with pytest.raises(RunError, match=r"3 of 9 updates are not finite.*ranks \[3, 5, 8\]"):
        rule(name, f)(updates)


@names
def test_weights_are_checked_and_ignored(name):
    updates, f = randn(9, 4), allowed(name, 9, 1)
    weights = torch.tensor([1e9, *[1.0] * 8])
    assert torch.equal(rule(name, f)(updates, weights), rule(name, f)(updates))
    for wrong in ([1.0] * 8, [-1.0] * 9, [0.0] * 9, [torch.nan] * 9, [torch.inf] * 9):
        with pytest.raises(ValueError, match=f"^{name} needs 9 non-negative weights"):
            rule(name, f)(updates, torch.tensor(wrong))


@pytest.mark.integration
@names
def test_the_same_bits_on_any_number_of_threads(name):
    updates, f, found = randn(7, 2 * BLOCK + 11), allowed(name, 7, 2), []
    for threads in (1, 2, 3):
        with on_threads(threads):
            found.append(rule(name, f)(updates))
    assert torch.equal(found[0], found[1])
    assert torch.equal(found[0], found[2])


@names
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_half_precision_is_computed_in_single(name, dtype):
    updates, f = randn(9, 40).to(dtype), allowed(name, 9, 2)
    found = rule(name, f)(updates)
    assert found.dtype == dtype
    close(found.float(), rule(name, f)(updates.float()).to(dtype).float(), 2 * torch.finfo(dtype).eps)
