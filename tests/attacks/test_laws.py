"""Laws of every attack; a new file in `quorate/attacks` is tested automatically.

Instances come from the module's `EXAMPLES`, or are the class itself with its defaults.
"""

from __future__ import annotations

from dataclasses import FrozenInstanceError, fields, is_dataclass, replace

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.attacks import Attack
from quorate.attacks.not_finite import NotFinite
from quorate.core import registry
from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.tasks import Data
from tests.attacks.lab import NAMES, examples, views
from tests.tiny import randn

sizes = st.integers(2, 9).flatmap(lambda n: st.tuples(st.just(n), st.integers(1, n - 1)))
draws = given(n_f=sizes, d=st.integers(1, 9), known=st.sampled_from(["honest", "own", 1]), seed=st.integers(0, 10**6))
laws = [pytest.mark.parametrize("name", NAMES), draws, settings(deadline=None, max_examples=20)]


def law(test):
    """Check on every attack, for any number of honest and Byzantine workers, which know all honest updates or few."""
    for each in reversed(laws):
        test = each(test)
    return test


def views_of(n_f, d, known, seed, **more):
    """Return the views of all colluders; f = 1, m = 1 and d = 1 occur."""
    n, f = n_f
    return views(n, f, d, m={"honest": n - f, "own": f, 1: 1}[known], seed=seed, **more)


def messages(attack, view):
    """Return all updates that a Byzantine worker may send in a round; None is a missing one."""
    return [attack.forge(view), *(attack.forge_for(view, peer) for peer in range(view.at.size))]


def same(a, b):
    """Whether two updates are equal; NaN equals NaN, and a missing one another."""
    return a is b if a is None or b is None else torch.equal(a.nan_to_num(7.0), b.nan_to_num(7.0))


def test_components_are_discovered():
    assert {"sign_flip", "not_finite", "label_flip", "crash"} <= set(NAMES)


@pytest.mark.slow
@law
def test_keeps_shape_dtype_and_finiteness_and_changes_no_argument(name, n_f, d, known, seed):
    for attack in examples(name):
        for dtype in (torch.float64, torch.float32, torch.float16, torch.bfloat16):
            for view in views_of(n_f, d, known, seed, dtype=dtype):
                own, others, last = view.own.clone(), view.known.clone(), randn(d).to(dtype)
                view = replace(view, last=last.clone())
                for forged in messages(attack, view):
                    if forged is None:
                        continue
                    assert (forged.shape, forged.dtype) == ((d,), dtype)
                    assert bool(forged.isfinite().all()) != isinstance(attack, NotFinite)
                    forged.fill_(3.0)
                assert torch.equal(view.own, own)
                assert torch.equal(view.known, others)
                assert torch.equal(view.last, last)


@pytest.mark.slow
@law
def test_is_a_function_of_the_view(name, n_f, d, known, seed):
    for attack in examples(name):
        for view, again in zip(*(views_of(n_f, d, known, seed, step=3) for _ in range(2)), strict=True):
            assert all(same(a, b) for a, b in zip(messages(attack, view), messages(attack, again), strict=True))


@pytest.mark.slow
@law
def test_colluders_send_identical_updates_if_the_attack_declares_it(name, n_f, d, known, seed):
    for attack in examples(name):
        forged = [messages(attack, view) for view in views_of(n_f, d, known, seed)]
        if attack.alike:
            assert all(same(a, b) for each in forged[1:] for a, b in zip(each, forged[0], strict=True))


@pytest.mark.parametrize("name", NAMES)
def test_colluders_of_other_attacks_differ_in_some_round(name):
    attacks = [
        attack for attack in examples(name) if not attack.alike and (name, attack) != ("not_finite", NotFinite())
    ]
    if attacks:
        pairs = [[attack.forge(view) for view in views(9, 2, 50, step=6)] for attack in attacks]
        assert any(not same(first, second) for first, second in pairs)


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("bad", [float("nan"), float("inf"), 1e38, -3e38, 0.0, 1e-42])
def test_honest_updates_with_extreme_or_non_finite_entries_do_not_stop_it(name, bad):
    for attack in examples(name):
        for view in views(7, 2, 4, dtype=torch.float32):
            known = view.known.clone()
            known[0, 1], known[1] = bad, bad
            for forged in messages(attack, replace(view, known=known)):
                if forged is not None and not isinstance(attack, NotFinite) and view.own.isfinite().all():
                    assert forged.isfinite().all()


@pytest.mark.integration
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_forged_updates_are_on_the_device_of_the_honest_ones(name, device):
    if device == "cuda" and not torch.cuda.is_available():
        pytest.skip("needs a GPU")
    for attack in examples(name):
        on_cpu = views(7, 2, 4, dtype=torch.float32)[0]
        view = replace(on_cpu, own=on_cpu.own.to(device), known=on_cpu.known.to(device))
        for forged, expected in zip(messages(attack, view), messages(attack, on_cpu), strict=True):
            assert (forged is None) == (expected is None)
            if forged is not None:
                assert forged.device.type == device
                torch.testing.assert_close(forged.cpu(), expected, equal_nan=True)


samples = {
    "images": randn(12, 3, 6, 6),
    "grey": randn(12, 6, 6),
    "flat": randn(12, 64),
    "narrow": randn(12, 2),
    "one": randn(12, 1),
    "bytes": torch.arange(12 * 16, dtype=torch.uint8).reshape(12, 4, 4),
    "text": torch.arange(12 * 5).reshape(12, 5),
    "users": torch.arange(12),
    "none": randn(0, 4),
}
labels = {
    "classes": torch.arange(12) % 3,
    "two": torch.arange(12) % 2 * 2 - 1,
    "ratings": torch.arange(12) / 2,
    "text": torch.arange(12 * 5).reshape(12, 5) % 3,
    "single": torch.full((12,), 2),
}


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(("x", "y"), [(x, "classes") for x in samples] + [("flat", y) for y in labels])
def test_poisoned_data_are_data_of_the_same_kind(name, x, y):
    n = len(samples[x])
    before = Data(samples[x].clone(), labels[y][:n].clone(), torch.arange(n))
    for attack in examples(name):
        after, again = (attack.poisoned(before, 3, Rand(5)) for _ in range(2))
        assert (after.x.shape, after.x.dtype) == (before.x.shape, before.x.dtype)
        assert (after.y.shape, after.y.dtype) == (before.y.shape, before.y.dtype)
        assert torch.equal(after.key, before.key)
        assert torch.equal(after.x, again.x)
        assert torch.equal(after.y, again.y)
        assert torch.equal(before.x, samples[x])
        assert torch.equal(before.y, labels[y][:n])
        if not before.y.is_floating_point() and y != "two" and n:
            assert 0 <= int(after.y.min()) <= int(after.y.max()) < 3


@pytest.mark.parametrize("name", NAMES)
def test_is_a_frozen_dataclass_that_recipes_can_use(name):
    for attack in examples(name):
        assert isinstance(attack, Attack)
        assert is_dataclass(attack)
        if fields(attack):
            field = fields(attack)[0].name
            with pytest.raises(FrozenInstanceError):
                setattr(attack, field, getattr(attack, field))
    assert isinstance(registry.build("attack", {"name": name}), Attack)
    with pytest.raises(RecipeError, match="unknown setting"):
        registry.build("attack", {"name": name, "strenght": 1.0})
