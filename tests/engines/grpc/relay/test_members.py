from __future__ import annotations

import pytest

from quorate.engines.grpc.relay.members import Member, common_step


@pytest.mark.parametrize(
    ("steps", "common"),
    [([[5, 10], [10, 15]], 10), ([[5, 10], None, [5]], 5), ([[5], [10]], 0), ([[], None], 0), ([None], 0)],
)
def test_a_run_continues_from_the_last_step_that_all_ranks_have_saved(steps, common):
    assert common_step(steps) == common


def test_a_client_that_is_disconnected_for_its_silence_has_twice_as_long_the_next_time():
    member = Member(0, 0.0, stream=object(), last_seen=100.0, interval=5.0)
    assert [member.exceeded_heartbeat_timeout(now, 1.0) for now in (109.0, 111.0)] == [None, 10.0]
    assert member.exceeded_heartbeat_timeout(111.0, 8.0) is None  # as often as the slower side says
    member.silences = 1
    assert [member.exceeded_heartbeat_timeout(now, 1.0) for now in (111.0, 121.0)] == [None, 20.0]
    member.interval = None  # of a version that does not show that it runs
    assert member.exceeded_heartbeat_timeout(999.0, 1.0) is None
