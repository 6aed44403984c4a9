"""A server's answers to packets that the tests write."""

from __future__ import annotations

import pytest
import torch

from quorate.programs.rounds.choice import Chooser
from quorate.programs.rounds.coding import as_messages
from quorate.programs.rounds.messages import (
    Arrival,
    Call,
    Cursor,
    Farewell,
    Hello,
    InvalidMessage,
    Packet,
    Schedule,
    Upload,
)
from quorate.programs.rounds.record import Record
from quorate.programs.rounds.server import Server
from quorate.programs.scaling.lateness import find_trust
from tests.programs.rounds.parts import (
    ADAPTIVE,
    HALVES,
    ROBUST,
    WHOLE,
    Observer,
    make_method,
    make_parts,
    make_update,
    read_lists,
    vary,
)


class Run:
    """A server with a stored model of zeros, and the workers from 1 on. Its pace stays, and `thin` workers follow."""

    def __init__(self, monkeypatch, size=2, pace=WHOLE, step=0, entries=2, **settings):
        def choose(chooser, pace, step, present, liars, has_clock):
            self.choices.append((step, set(present), has_clock))
            chooser.followers = frozenset(self.thin)
            return pace

        monkeypatch.setattr(Chooser, "choose", choose)
        self.choices = []
        self.thin = ()
        self.now = 0.0
        self.observer = Observer()
        self.record = Record(training=1, version=0, step=step, pace=pace)
        saved = (self.record, {"model": make_parts(entries)})
        self.server = Server(make_method(entries, **settings), self.observer, 0.0, 1, saved)
        for worker in range(1, size + 1):
            self.join(worker)

    def join(self, worker):
        self.server.join(worker, Hello(process=worker))
        return self.advance()[worker].header

    def receive(self, worker, header, tensors=()):
        self.server.announce(worker, header)
        self.server.receive(worker, Arrival(Packet(header, as_messages(dict(tensors))), self.now))

    def send(self, worker, step, changes=None, extras=(), **fields):
        """Deliver an update with changes by fragment; by default, the round's fragment is unchanged."""
        count = self.record.pace.fragments
        if changes is None:
            changes = {step % count: [0.0] * (2 // count)}
        tensors = {f"{fragment}.0": torch.tensor(values) for fragment, values in changes.items()}
        fields = {"version": self.record.version, "step_seconds": 1.0, "momentum": 0.9} | fields
        self.receive(worker, make_update(step, fragments=tuple(changes), **fields), tensors | dict(extras))

    def advance(self, seconds=0.0):
        """Return the last welcome or result for each worker that gets any."""
        self.now += seconds
        return {worker: each for worker, each in self.server.advance(self.now) if not isinstance(each.header, Call)}

    def make_follower(self, **fields):
        """End a first round, after which the second of two workers follows."""
        self.thin = [2]
        self.send(1, 1, **fields)
        self.send(2, 1, **fields)
        return self.advance()


def test_a_worker_is_released_by_its_last_farewell_until_it_connects_again(monkeypatch):
    run = Run(monkeypatch)
    run.receive(1, Farewell(stays=True))
    run.receive(2, Farewell())
    assert run.server.list_released() == {2}
    run.join(2)
    assert run.server.list_released() == set()


def test_a_newcomer_has_a_predecessor_after_a_loss_or_a_restart(monkeypatch):
    run = Run(monkeypatch)
    welcome = run.join(3)
    assert not welcome.has_predecessor
    assert not welcome.warms_up
    run.server.leave(1)
    assert run.join(4).has_predecessor
    assert Run(monkeypatch, size=0, step=1).join(1).has_predecessor


@pytest.mark.parametrize(("settings", "cursor"), [({}, Cursor(1, 0, 7)), (ROBUST, None)])
def test_a_newcomer_inherits_the_median_scale_and_a_cursor_that_no_liar_can_set(monkeypatch, settings, cursor):
    run = Run(monkeypatch, size=5, workers=5, **settings)
    run.record.warms_up = True
    for share, scale in enumerate([-9, -2, None, -5, 0]):
        run.send(share + 1, 1, scale=scale, cursor=Cursor(share, 0, 7))
    run.advance()
    run.server.leave(2)
    welcome = run.join(6)
    assert (welcome.has_predecessor, welcome.warms_up, welcome.scale, welcome.cursor) == (True, True, -5, cursor)


def test_a_liar_sets_neither_the_scale_nor_the_clock(monkeypatch):
    run = Run(monkeypatch, size=3, **ROBUST)
    for worker, scale, clock in ((1, -99, 999), (2, -5, 4), (3, None, 3)):
        run.send(worker, 1, scale=scale, schedule=Schedule(clock=clock))
    run.advance()
    assert (run.record.scripts.scale, run.record.scripts.clock) == (None, 4)


@pytest.mark.parametrize(("settings", "fragments", "boost"), [({}, 2, 3.0), (ROBUST, 16, 1.0)])
def test_a_server_without_a_folder_takes_the_workers_pace_unless_they_may_lie(settings, fragments, boost):
    server = Server(make_method(**settings), Observer(), 0.0, 1)
    for worker in (1, 2, 3):
        server.join(worker, Hello(process=worker, training=7, version=5, step=5, pace=vary(HALVES, boost=3.0)))
    upload = Packet(Upload(training=7, version=5, step=5), as_messages(make_parts()))
    for worker, _ in server.advance(10.0):
        server.receive(worker, Arrival(upload, 10.0))
    server.advance(10.0)
    assert (server.record.pace.fragments, server.record.pace.boost) == (fragments, boost)


def test_an_update_that_is_over_64_steps_late_is_reported_and_not_used(monkeypatch):
    run = Run(monkeypatch, size=4, step=100)
    run.send(1, 101)
    run.send(2, 36, {0: [3.0, 0.0]})
    run.send(3, 35, {0: [0.0, 3.0]})
    run.send(4, 35, {})
    assert read_lists(run.advance(seconds=2)[1].tensors) == {"0.0": [3 / 4, 0]}
    assert run.observer.lines == ["the update of `w3` is 65 steps late, and is not used"]


def test_a_restarted_server_screens_its_first_round(monkeypatch):
    for step, problems in ((0, []), (1, [(1, "fault")])):
        run = Run(monkeypatch, size=1, step=step, outlier_ratio=3.0)
        run.server.model.tensors["parameters"] += 1
        run.send(1, step + 1, {0: [50.0, 0.0]})
        run.advance()
        assert run.observer.problems == problems


def test_an_unknown_tensor_is_refused(monkeypatch):
    run = Run(monkeypatch)
    with pytest.raises(InvalidMessage, match="unexpected tensor 'other'"):
        run.send(1, 1, extras={"other": torch.ones(1)})


@pytest.mark.parametrize(("has_ended", "boost"), [(False, 0.75**-0.7), (True, 1.0)])
def test_only_a_regular_round_changes_the_boost_and_the_pace(monkeypatch, has_ended, boost):
    run = Run(monkeypatch, pace=vary(ADAPTIVE, period=2), lookahead=1.0, adaptive_rate=True)
    assert run.record.pace.stretch == 1.5
    for worker, change in ((1, [1.0, 0.0]), (2, [0.0, 1.0])):  # the agreement moves halfway from 1 to 1/2
        run.send(worker, 1 if has_ended else 2, {0: change}, has_ended=has_ended)
    assert run.advance()[1].header.pace.boost == pytest.approx(boost)
    assert bool(run.choices) != has_ended


def test_no_pace_is_chosen_while_the_last_change_of_a_worker_waits(monkeypatch):
    run = Run(monkeypatch, pace=HALVES)
    run.send(2, 1, {0: [1.0], 1: [1.0]}, has_ended=True)
    for step in (1, 2):
        run.send(1, step)
        run.advance()
    assert run.choices == [(2, {1, 2}, False)]


@pytest.mark.parametrize(("clock", "present"), [(0, {1, 2}), (1, {1})])
def test_with_a_clock_the_pace_ignores_stalled_workers(monkeypatch, clock, present):
    run = Run(monkeypatch)
    run.send(1, 1, schedule=Schedule(clock=clock))
    run.advance(seconds=60)
    assert run.choices == [(1, present, bool(clock))]


def test_a_follower_gets_one_result_when_rounds_have_taken_all_of_its_answer(monkeypatch):
    run = Run(monkeypatch, pace=HALVES)
    assert [each.header.lag for each in run.make_follower().values()] == [0, 8]
    assert "`w2` has a slow link" in run.observer.lines[-1]
    run.send(1, 2, {0: [1.0]})
    assert list(run.advance()) == [1]
    run.send(2, 9, {0: [10.0], 1: [20.0]}, version=1)
    assert run.advance() == {}
    run.send(1, 3, {1: [2.0]})
    assert list(run.advance()) == [1]
    run.send(1, 4, {0: [4.0]})
    header, tensors = run.advance()[2]
    assert (header.step, header.used, header.lag) == (4, (0, 1), 3)
    assert read_lists(tensors) == {"0.0": [1 + (10 + 4) / 2], "1.0": [(20 + 2) / 2]}


def test_a_follower_counts_by_its_speed_and_lag_and_does_not_set_the_clock(monkeypatch):
    run = Run(monkeypatch, pace=ADAPTIVE, adaptive_rate=True)
    run.thin = [2]
    run.send(1, 1)
    run.send(2, 1, schedule=Schedule(clock=2, made=1), bears_gain=True)
    stretch = run.advance()[1].header.pace.stretch
    run.send(1, 2, {0: [1.0, 0.0]}, schedule=Schedule(clock=5), bears_gain=True)
    run.send(2, 2, {0: [0.0, 1.0]}, schedule=Schedule(clock=3, made=2), speed=0.5, bears_gain=True)
    trust = find_trust(1.0, lag=4)
    expected = [each / (1 + 0.5 * trust) / stretch for each in (1, trust)]
    assert read_lists(run.advance()[1].tensors)["0.0"] == pytest.approx(expected)
    assert run.record.scripts.clock == 5


def test_a_silent_follower_is_not_stalled(monkeypatch):
    run = Run(monkeypatch)
    run.make_follower()
    run.send(1, 2)
    run.advance(seconds=60)
    assert run.observer.problems == []


def test_a_follower_that_has_left_gets_nothing(monkeypatch):
    run = Run(monkeypatch)
    run.make_follower()
    run.server.leave(2)
    run.server.leave(1)
    assert run.advance() == {}


def test_a_follower_whose_link_recovers_gets_the_model_and_each_result_but_is_not_awaited(monkeypatch):
    run = Run(monkeypatch)
    run.make_follower()
    run.thin = []
    run.send(1, 2, {0: [3.0, 4.0]})
    assert read_lists(run.advance()[2].tensors)["parameters"] == [3, 4]
    run.send(1, 3)
    header = run.advance()[2].header
    assert (header.kind, header.step, header.lag) == ("result", 3, 0)


def test_a_follower_gets_the_whole_last_model(monkeypatch):
    run = Run(monkeypatch, steps=2)
    run.make_follower()
    run.send(1, 2, {0: [3.0, 4.0]}, has_ended=True, is_done=True)
    header, tensors = run.advance()[2]
    assert header.is_last
    assert read_lists(tensors)["parameters"] == [3, 4]


@pytest.mark.parametrize("has_left", [False, True])
def test_a_follower_leads_when_the_last_leader_has_stalled_or_left(monkeypatch, has_left):
    run = Run(monkeypatch, pace=HALVES)
    run.make_follower()
    if has_left:
        run.server.leave(1)
    assert "parameters" in run.advance(seconds=60)[2].tensors
    monkeypatch.undo()  # the real chooser has too few measurements for a choice
    run.send(2, 2)
    header = run.advance()[2].header
    assert (header.step, header.lag) == (2, 0)


def test_a_stalled_worker_takes_part_again_with_its_next_update(monkeypatch):
    run = Run(monkeypatch)
    run.send(1, 1, made=1)
    run.advance(seconds=60)
    run.send(2, 2, made=1)
    run.send(1, 2, made=2)
    run.advance()
    assert run.observer.problems == [(2, "stalled"), (2, "recovered")]
    assert run.observer.summaries == [({1: 1}, [], {}), ({1: 1, 2: 1}, [], {})]


def test_an_update_for_an_earlier_pace_calls_nobody(monkeypatch):
    run = Run(monkeypatch, pace=vary(WHOLE, number=1))
    run.server.announce(1, make_update(9, pace=0))
    assert run.server.advance(0.0) == []
    run.server.announce(1, make_update(9, pace=1))
    assert run.server.advance(0.0) == [(2, Packet(Call(step=9)))]


def test_the_last_round_is_not_repeated(monkeypatch):
    run = Run(monkeypatch, size=1, steps=1)
    run.send(1, 1, has_ended=True, is_done=True)
    assert run.advance()[1].header.version == 1
    assert run.advance() == {}
