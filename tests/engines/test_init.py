from __future__ import annotations

import pytest

from quorate.core.errors import QuorateError
from quorate.engines import describe_wait, make_stop_error


@pytest.mark.parametrize(
    ("seconds", "text"), [(0.0, "at once"), (0.04, "at once"), (0.1, "after 0.1 s"), (5.04, "after 5.0 s")]
)
def test_the_waiting_time_of_a_call_is_named_if_it_had_waited(seconds, text):
    assert describe_wait(seconds) == text


def test_an_error_keeps_its_hint_when_its_rank_and_step_are_added():
    assert str(make_stop_error(2, 7, QuorateError("no good", "better"))) == "rank 2, step 7: no good\nhint: better"
