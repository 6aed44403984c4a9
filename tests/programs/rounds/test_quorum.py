"""What a server and its workers are told while a round lacks workers."""

from __future__ import annotations

from quorate.programs.rounds.member import Member
from quorate.programs.rounds.messages import Hello
from quorate.programs.rounds.quorum import QuorumWatch
from tests.programs.rounds.parts import Observer


def make_watch(count):
    observer = Observer()
    observer.note_waiting = observer.log
    members = {each: Member(Hello(process=each), True, is_welcome=True, heard=each) for each in range(count)}
    present = dict(members)
    return QuorumWatch(3, observer, members, present), present, observer.lines


def test_the_workers_are_told_after_ten_seconds_and_then_once_a_minute():
    watch, present, lines = make_watch(4)
    del present[0]
    assert not watch.take_notices(7, 0.0)
    assert not lines
    present[1].is_stalled = True
    notices = {now: watch.take_notices(7, now) for now in range(100, 240)}
    assert [now for now, each in notices.items() if each] == [110, 170, 230]
    text = "step 7: waiting for workers; a round needs 3, and has 2: `w1` sends nothing, `w0` is not connected"
    assert [(worker, packet.header.waiting) for worker, packet in notices[110]] == [(2, text), (3, text)]
    assert set(lines) == {text}


def test_short_absences_do_not_add_up():
    watch, present, _ = make_watch(3)
    for now in range(0, 100, 10):
        member = present.pop(0)
        assert not watch.take_notices(7, now)
        assert not watch.take_notices(7, now + 8)
        present[0] = member
        assert not watch.take_notices(7, now + 9)


def test_of_many_lost_workers_the_latest_are_named():
    watch, present, lines = make_watch(9)
    present.clear()
    watch.take_notices(7, 0.0)
    named = ", ".join(f"`w{each}` is not connected" for each in (8, 7, 6, 5))
    assert lines[0].endswith(f"has 0: {named}, and 5 more")
