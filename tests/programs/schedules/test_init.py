from __future__ import annotations

from quorate.programs.schedules import Action, Kind, assign_micro_batches, parts_by_rank
from quorate.programs.schedules.interleaved import interleaved


def test_micro_batches_are_assigned_in_order_and_surplus_actions_dropped():
    one, other = (Kind.FORWARD, 0), (Kind.FORWARD, 1)
    expected = [Action(Kind.FORWARD, 0, 0), Action(Kind.FORWARD, 1, 0), Action(Kind.FORWARD, 0, 1)]
    assert assign_micro_batches([one, other, one, one], 2) == expected


def test_parts_do_not_depend_on_the_number_of_micro_batches():
    assert parts_by_rank(interleaved, 3) == parts_by_rank(interleaved, 3, 9)


def test_kinds_are_strings_too():
    assert Action("forward", 1, 2) == Action(Kind.FORWARD, 1, 2)
