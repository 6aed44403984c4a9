from __future__ import annotations

import pytest

from quorate.core.errors import RecipeError
from quorate.programs.schedules import Action
from quorate.programs.schedules.common.checks import validate_schedule
from quorate.programs.schedules.gpipe import gpipe
from quorate.programs.schedules.interleaved import interleaved


def good(rank, micro_batches=2):
    return [(kind, rank, number) for kind in ("forward", "backward") for number in range(micro_batches)]


def test_a_user_defined_schedule_may_return_plain_tuples():
    def own(rank, ranks, micro_batches):
        return iter(good(rank, micro_batches))

    assert validate_schedule(own, 3, 4) == [gpipe(rank, 3, 4) for rank in range(3)]
    assert isinstance(validate_schedule(own, 1, 1)[0][0], Action)


@pytest.mark.parametrize(
    ("actions", "message"),
    [
        (lambda rank: None, "failed: TypeError"),
        (lambda rank: [("foreward", rank, 0)], "failed: ValueError: 'foreward' is not a valid Kind"),
        (lambda rank: [("forward", rank, 0.5)], "failed: TypeError"),
        (lambda rank: good(0) if rank == 0 else [], "rank 1 computes nothing"),
        (lambda rank: good(rank + 1), "there is a part 1 of the model, but no part 0"),
        (lambda rank: good(0), "part 0 of the model is on ranks 0 and 1"),
        (
            lambda rank: good(rank)[1:],
            "the forward pass of part 0 is computed for the micro-batches [1]\nhint: compute it once for each of",
        ),
        (
            lambda rank: [*good(rank), ("weight_gradient", rank, 0)],
            "the gradient of the weights of part 0 is computed for the micro-batches [0, 1, 0]",
        ),
        (lambda rank: good(rank)[::-1], "the forward pass of part 0 is computed for the micro-batches [1, 0]"),
        (lambda rank: sorted(good(rank)), "deadlock: rank 0 can never compute `backward` of part 0 for micro-batch 0"),
    ],
)
def test_a_schedule_that_can_not_work_is_refused_with_the_reason(actions, message):
    def own(rank, ranks, micro_batches):
        return actions(rank)

    with pytest.raises(RecipeError) as caught:
        validate_schedule(own, 2, 2)
    assert str(caught.value).startswith("schedule `own` for 2 ranks and 2 micro-batches")
    assert message in str(caught.value)


def test_refusals_of_the_schedule_itself_are_kept():
    with pytest.raises(RecipeError, match="needs a multiple of 2 micro-batches, got 3"):
        validate_schedule(interleaved, 2, 3)
    with pytest.raises(RecipeError, match="at least one micro-batch, got 0\nhint: micro_batches = 2"):
        validate_schedule(gpipe, 2, 0)
