from __future__ import annotations

from contextlib import nullcontext

import pytest
import torch

from quorate.core.errors import QuorateError
from quorate.loops.script.writes import Writes


class OnGpu(torch.Tensor):
    """Says that it is on a GPU, as do the results of operators on it."""

    is_cuda = True
    is_cpu = False


@pytest.fixture
def weights():
    return {"first": torch.tensor([1.0, 2.0]), "second": torch.tensor([3.0, 5.0])}


@pytest.fixture
def writes(weights):
    return Writes(lambda: weights)


def take_steps(writes, count, stretch):
    for _ in range(count):
        writes.compare()
        writes.note_update(stretch)
        writes.remember()


@pytest.mark.parametrize("steps", [1, 2])
def test_a_write_that_would_be_extrapolated_is_refused_with_its_step(weights, writes, steps):
    take_steps(writes, steps, stretch=4)
    weights["second"].data.add_(1)
    with pytest.raises(QuorateError, match=f"`second` .* after step {steps},.*extrapolate"):
        writes.compare(extrapolates=True)


@pytest.mark.parametrize(("later", "is_refused"), [(1, False), (8, False), (9, True)])
def test_a_write_in_a_stream_must_recur(weights, writes, later, is_refused):
    take_steps(writes, 3, stretch=2)
    with pytest.raises(QuorateError, match=r"`second` .* once .* after step 3\.") if is_refused else nullcontext():
        for steps in (later, 20):
            weights["second"].data.add_(1)
            take_steps(writes, steps, stretch=2)
    assert writes.written == {"second"}


@pytest.mark.parametrize(
    ("write", "is_refused"),
    [
        (lambda weight: weight.mul_(0.9999), True),
        (lambda weight: weight.data.sub_(0.01 * weight), True),
        (lambda weight: weight.div_(weight.norm()), False),
        (lambda weight: weight.clamp_(max=4), False),
    ],
)
def test_a_decay_is_refused_without_repeats_but_a_constraint_is_not(weights, writes, write, is_refused):
    with pytest.raises(QuorateError, match="as a weight decay does") if is_refused else nullcontext():
        for _ in range(30):
            writes.compare()
            weights["second"].add_(0.1)
            writes.note_update(2)
            writes.remember()
            write(weights["second"])


def test_a_bound_that_is_imposed_in_every_step_may_be_reached_once(weights, writes):
    for step in range(30):
        take_steps(writes, 1, stretch=2)
        weights["second"].clamp_(max=4 if step > 10 else 9)
    assert writes.written == {"second"}


def test_a_write_that_keeps_the_sum_is_listed_after_the_last_step(weights, writes):
    take_steps(writes, 2, stretch=1)
    weights["second"].copy_(torch.tensor([5.0, 3.0]))
    writes.compare(is_last=True)
    assert writes.written == {"second"}


@pytest.mark.parametrize(("steps", "written"), [(1, {"second"}), (2, set())])
def test_without_a_stretch_only_the_first_step_is_summed(weights, writes, steps, written):
    for _ in range(steps):
        writes.note_update(1)
        writes.remember()
    weights["second"].data.neg_()
    writes.compare()
    assert writes.written == written


@pytest.mark.parametrize("method", [Writes.forget, Writes.compare])
def test_changes_are_accepted_until_the_next_step_ends(weights, writes, method):
    take_steps(writes, 1, stretch=2)
    method(writes)
    weights["first"].add_(1)
    writes.compare(is_last=True)
    assert not writes.written


@pytest.mark.parametrize(("dtype", "large"), [(torch.bfloat16, 1024), (torch.float64, 2**30)])
def test_a_small_write_shows_beside_a_large_weight_and_nan_is_no_write(weights, writes, dtype, large):
    weights["first"] = torch.tensor([large, 0], dtype=dtype)
    weights["second"].fill_(torch.nan)
    take_steps(writes, 1, stretch=1)
    weights["first"].data[1] = 1
    writes.compare()
    assert writes.written == {"first"}


def test_an_optimizer_may_train_nothing(weights, writes):
    weights.clear()
    take_steps(writes, 2, stretch=2)
    assert not writes.written


@pytest.mark.parametrize(("later_steps", "is_last"), [(62, False), (2, True)])
def test_a_gpus_comparisons_are_read_every_64_steps_and_at_the_end(weights, writes, later_steps, is_last):
    weights["first"] = weights["first"].as_subclass(OnGpu)
    take_steps(writes, 3, stretch=2)
    weights["second"].data.add_(1)
    take_steps(writes, later_steps, stretch=2)
    with nullcontext() if is_last else pytest.raises(QuorateError, match=r"`second` .* after step 3\."):
        writes.compare(is_last=is_last)
    assert writes.written == {"second"}


@pytest.mark.parametrize(
    ("on_gpu", "steps", "is_seen"), [(True, 1, True), (True, 2, False), (True, 65, True), (False, 2, True)]
)
def test_a_gpu_looks_for_changed_signs_only_every_64_steps(weights, writes, on_gpu, steps, is_seen):
    if on_gpu:
        weights["first"] = weights["first"].as_subclass(OnGpu)
    take_steps(writes, steps, stretch=2)
    weights["second"].data.neg_()
    writes.compare(is_last=True)
    assert bool(writes.written) == is_seen


@pytest.mark.parametrize(("stretch", "extrapolates"), [(2, False), (1, True)])
@pytest.mark.parametrize("is_undone", [False, True])
def test_a_write_is_reported_unless_it_is_undone_before_the_next_step(
    weights, writes, stretch, extrapolates, is_undone
):
    for _ in range(3):
        writes.compare(extrapolates)
        writes.note_update(stretch)
        writes.remember()
    weights["second"].copy_(torch.tensor([5.0, 3.0]))
    if is_undone:
        weights["second"].copy_(torch.tensor([3.0, 5.0]))
    with pytest.raises(QuorateError, match="`second`") if extrapolates and not is_undone else nullcontext():
        writes.compare(extrapolates, is_last=True)
    assert writes.written == (set() if is_undone else {"second"})


@pytest.mark.parametrize("is_recovered", [False, True])
def test_a_single_change_waits_for_the_server_that_may_take_it_for_a_fault(weights, writes, is_recovered):
    writes.count_unchecked = lambda: 10
    take_steps(writes, 3, stretch=2)
    weights["second"].data.add_(1)
    take_steps(writes, 18, stretch=2)
    if is_recovered:
        writes.note_recovery()
    with nullcontext() if is_recovered else pytest.raises(QuorateError, match="changed once"):
        take_steps(writes, 1, stretch=2)
