from __future__ import annotations

from functools import partial

import pytest

from quorate.core.errors import RecipeError
from quorate.programs import Plan, make_plan, with_plan


async def plain(node, training, exchange):
    """Declare nothing."""


def _plan(size, *, servers, **_):
    if servers >= size:
        raise RecipeError(f"{servers} servers of {size} ranks")
    return Plan(size - servers, summary=(("servers", str(servers)),))


@with_plan(_plan)
async def served(node, training, exchange, *, servers, steps=1):
    """Declare a plan."""


def test_all_ranks_train_if_nothing_is_declared():
    assert make_plan(partial(plain, 1), 5) == Plan(5)


def test_plan_receives_the_outermost_bound_settings():
    assert make_plan(partial(partial(served, servers=1), servers=2), 5) == Plan(3, summary=(("servers", "2"),))


def test_a_plan_refuses_what_can_not_run():
    with pytest.raises(RecipeError, match="3 servers of 3 ranks"):
        make_plan(partial(served, servers=3), 3)
