"""What the queue does with a study that its screening or its sites refuse."""

from unittest.mock import Mock

import pytest

from quorate.core.errors import DataError, RunError
from quorate.engines import make_stop_error
from quorate.sites.queue.board import Tally
from quorate.sites.queue.reasons import describe_too_few
from quorate.sites.queue.serve import QueueServer


@pytest.mark.parametrize(
    ("error", "state"), [(make_stop_error(4, 1, DataError("why")), "failed"), (RunError("why"), "waiting")]
)
def test_only_accidents_are_tried_again(error, state):
    outcome = QueueServer._outcome_after_error(Mock(), Mock(_is_study=True, failures=0), error)
    assert (outcome.state, outcome.why) == (state, "why")


@pytest.mark.parametrize("needed", [2, 3])
def test_study_with_too_many_refusals_says_that_it_cannot_start(needed):
    tally = Tally(willing=[0], undecided=[], asking=[1], refusing={2: "no"}, absent=[], _reasons={1: "A plan."})
    text = describe_too_few(tally, needed, "abc", "")
    assert ("can't start" in text) == (needed == 3)
    assert ".;" not in text
