"""Loops with `privacy`: the noise that the server reads, the ledger, and what happens when something fails."""

from __future__ import annotations

import re
from functools import partial
from math import sqrt
from pathlib import Path

import pytest
import torch
from torch import nn

import quorate
from quorate.core.errors import QuorateError, QuorateWarning, RunError
from quorate.loops.federation.masks.unmasking import Unmasking
from quorate.loops.federation.parties import meetings, terms
from quorate.loops.federation.parties.private_meetings import PrivateMeetings
from quorate.loops.federation.setup import Settings
from quorate.loops.federation.wire import RunClaim
from quorate.loops.privacy import noisy_gradients
from quorate.programs.rounds.averager import ServerAverager
from quorate.programs.rounds.messages import Packet, Term, Total, Update
from tests.loops.privacy.runs import add_up, make_rows, read_charges, start, train, watch_sums
from tests.sites.officer.page_text import text_of

pytestmark = pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")
WIDE = 2000


def without_gradient(model, x, y):
    return (model(x) * torch.zeros(len(x), 2)).mean()


NOISE_ONLY = {"data": make_rows(0, 40, WIDE), "loss": without_gradient}


def measure_secret_variance(opened, colluding=1):
    """Return the variance of the noise that colluding parties can't subtract, over that which epsilon needs."""
    ratios = [each.values.var() / each.multiplier**2 * (each.parties - colluding) / each.parties for each in opened]
    assert min(ratios) > 0.85  # of each sum, with a standard error of 0.022
    return float(torch.stack(ratios).mean())


def list_sent(world, party):
    packets = [packet for number, packet in world.heard if number == party]
    return [each for each in packets if isinstance(each.header, Term) and each.header.noise and each.tensors]


@pytest.mark.promise
def test_a_run_spends_the_epsilon_that_an_outside_accountant_computes(world):
    world.heard = []
    machines = start(world)
    runs = world.run()
    assert all(each.model.weight.equal(runs[0].model.weight) for each in runs)
    for party, machine in enumerate(machines):
        charges = read_charges(party)
        assert len(charges) == len(list_sent(world, party)) == len(runs[party].batches) == 12
        assert {(each["drawn"], each["among"]) for each in charges} == {(40, 120)}
        printed = [float(each) for each in re.findall(r"has spent epsilon ([\d.]+)", "\n".join(machine.lines))]
        assert printed == sorted(printed)
        assert len(printed) > 5
        assert printed[-1] == pytest.approx(add_up(charges), abs=0.004)
        assert 0.92 < printed[-1] < 0.96  # a tenth of the inverse variance was kept for validations
        assert not any("lost" in each for each in machine.lines)


@pytest.mark.promise
@pytest.mark.parametrize(
    ("parties", "colluding", "secret"), [(3, 1, 2), (3, 0, 3), (5, 2, 3), pytest.param(5, 3, 1, id="all key holders")]
)
def test_the_honest_parties_noise_has_the_variance_of_central_dp_sgd(world, monkeypatch, parties, colluding, secret):
    opened = watch_sums(monkeypatch)
    start(world, parties, epochs=2, privacy={"colluding": colluding}, **NOISE_ONLY)
    world.run()
    assert len(opened) == 2 * parties
    assert measure_secret_variance(opened, parties - secret) == pytest.approx(1, abs=0.04)
    assert len({tuple(each.values[:8].tolist()) for each in opened}) == len(opened)


def kill_party(world, machines, again):
    machines[0].kill()
    again(0, at=world.now + 1)


def kill_all(world, machines, again, keeps_folder=True):
    world.crash(1.0, keeps_folder)
    for party, each in enumerate(machines):
        each.kill()
        again(party, at=world.now + 2)


EVENTS = {
    "a party leaves": lambda world, machines, again: machines[0].kill(),
    "a party restarts": kill_party,
    "a link breaks": lambda world, machines, again: machines[0].cut(2.0),
    "the server restarts": lambda world, machines, again: world.crash(1.0),
    "the server loses its folder": lambda world, machines, again: world.crash(1.0, keeps_folder=False),
    "all restart": kill_all,
    "all restart, without the server's folder": partial(kill_all, keeps_folder=False),
}


@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize(
    "delay",
    [
        pytest.param(0.05, marks=pytest.mark.promise, id="between"),
        pytest.param(0.1015, marks=pytest.mark.slow, id="within"),
    ],
)
def test_no_failure_lowers_the_noise_repeats_it_or_forgets_a_step(world, monkeypatch, event, delay):
    world.heard = []
    opened = watch_sums(monkeypatch)
    drawn = []
    draw_noise = noisy_gradients.draw_noise
    monkeypatch.setattr(noisy_gradients, "draw_noise", lambda *given: drawn.append(draw_noise(*given)) or drawn[-1])
    again = partial(world.start, train, workers=4, **NOISE_ONLY)

    def after_step(run):
        if run.machine is machines[1] and len(run.batches) == 6:
            world.after(delay, lambda: EVENTS[event](world, machines, again))

    machines = start(world, 4, after_step=after_step, **NOISE_ONLY)
    world.run()
    assert len(opened) >= 10  # of 16
    assert {each.parties for each in opened} == ({4, 3} if event == "a party leaves" else {4})
    assert measure_secret_variance(opened) == pytest.approx(1, abs=0.03)
    assert len({float(each[0]) for each in drawn}) == len(drawn)
    assert len(drawn) == sum(len(read_charges(party)) for party in range(4))
    for party in range(4):
        assert len(read_charges(party)) >= len(list_sent(world, party))
    assert add_up(read_charges(1)) < 1.004


def test_the_key_holders_open_no_sum_with_too_little_noise(world, monkeypatch):
    open_sum = Unmasking.open_sum

    def leave_one_out(self, uploads, subject, committee, fewest=0):
        if fewest == 4 and len(subject) > 32:
            uploads = dict(list(uploads.items())[:3])
            fewest = 3
        return (yield from open_sum(self, uploads, subject, committee, fewest))

    monkeypatch.setattr(Unmasking, "open_sum", leave_one_out)
    opened = watch_sums(monkeypatch)
    machines = start(world, 4, epochs=1)
    world.run()
    assert not opened
    assert any("the minimum is 4" in str(each) for each in world.lines)
    assert any("4 of its 4 steps were paid for, but lost" in each for each in machines[0].lines)


@pytest.mark.parametrize("what", ["a sum", "the model"])
def test_a_server_that_gives_one_party_another_model_reads_no_sum(world, monkeypatch, what):
    opened = watch_sums(monkeypatch)
    refused = []
    machines = start(world, epochs=1)
    deliver = machines[2].deliver

    def change(arrival):
        header, tensors = arrival.packet
        name = terms.VALUES if what == "a sum" else "parameters"
        if name in tensors and (isinstance(header, Total) or what == "the model") and not refused:
            refused.append(len(opened))
            changed = type(tensors[name])((*tensors[name][:-1], tensors[name][-1] * 1.0001))
            arrival = arrival._replace(packet=Packet(header, {**tensors, name: changed}))
            monkeypatch.setattr(machines[2].averager._copy_check, "is_right", lambda *_: True)
        deliver(arrival)

    def add_anyway(self, group, has_newcomer, now):
        """Ask the key holders for the sum with each party's subject, as a dishonest server would."""
        if refused:
            for first in group:
                found = yield from self._adder.add(
                    {w: each._replace(term=group[first].term) for w, each in group.items()}
                )
                assert found is None
            raise InterruptedError
        yield from add_step(self, group, has_newcomer, now)

    begin = ServerAverager.__init__

    def keep_averager(self, *given, **named):
        begin(self, *given, **named)
        world.current.averager = self

    add_step = meetings.Meetings._add_step
    monkeypatch.setattr(ServerAverager, "__init__", keep_averager)
    monkeypatch.setattr(meetings.Meetings, "_add_step", add_anyway)
    monkeypatch.setattr(PrivateMeetings, "_choose_roll", meetings.Meetings._choose_roll)
    machines[2].deliver = change
    with pytest.raises(InterruptedError):
        world.run()
    assert len(opened) == refused[0] == (what == "a sum")


def test_a_party_refuses_a_server_that_asks_for_local_steps(world, monkeypatch):
    monkeypatch.setattr(meetings.Meetings, "are_alike", property(lambda self: True, lambda *_: None), raising=False)
    start(world)
    with pytest.raises(RunError, match="local steps, which would have no noise"):
        world.run()


@pytest.mark.integration
def test_logged_values_stay_at_a_party(world):
    world.heard = []
    start(world, epochs=1, after_step=lambda _: quorate.log(secret=1.0))
    world.run()
    updates = [each for _, each in world.heard if isinstance(each.header, Update)]
    assert not any("secret" in str(each.header) + str(list(each.tensors)) for each in updates)


def test_a_loop_that_is_longer_than_planned_stops_learning_at_its_epsilon(world):
    start(world, epochs=4, privacy={"epochs": 2})
    with pytest.warns(QuorateWarning, match="further steps have no update"):
        runs = world.run()
    assert len(read_charges(0)) == 6
    assert not any(each.any() for each in runs[0].gradients[6:])


@pytest.mark.slow
def test_a_second_run_has_only_what_the_first_has_left(world, monkeypatch):
    start(world)
    world.run()
    second = type(world)(monkeypatch)
    start(second)
    with pytest.raises(RunError, match="too little of `epsilon` is left"):
        second.run()
    third = type(world)(monkeypatch)
    machines = start(third, privacy={"epsilon": 2})
    third.run()
    assert len(read_charges(0)) == 24
    assert any(re.search(r"has spent epsilon 1\.9\d* of 2", each) for each in machines[0].lines)


@pytest.mark.slow
def test_small_batches_get_the_size_that_would_learn(world):
    start(world, data=make_rows(0, 400), batch=1, privacy={"epsilon": 3}, steps=12, epochs=1)
    with pytest.warns(QuorateWarning, match=r"a batch size of 1 is too small .* about \d+"):
        world.run()


def test_the_record_never_has_too_low_an_epsilon_and_names_a_failure(world):
    pages = []

    def after_step(run):
        if run.machine.number:
            return
        pages.append(text_of(next(Path("w0-home/reports").glob("*.html"))))
        if len(run.batches) == 4:
            raise ZeroDivisionError

    def validate(run):
        quorate.pool_metrics(auc=quorate.Auc(run.y, run.x[:, 0]), samples=len(run.x))

    for each in start(world, after_step=after_step, after_epoch=validate):
        each.claim = RunClaim(name="../run <b>", folder="1")
    with pytest.raises(ZeroDivisionError):
        world.run()
    assert all("Epsilon is at most 1 for each row" in each for each in pages)
    last = text_of(next(Path("w0-home/reports").glob("runb-*.html")))
    for text in ("stopped before the end", "Epsilon is 0.5", "w0, w1, w2", "run <b>"):
        assert text in last


def test_parties_with_different_batch_sizes_are_refused(world):
    for party in range(3):
        world.start(train, party, batch=40 + (party == 2))
    with pytest.raises(QuorateError, match="another party has others"):
        world.run()


@pytest.mark.parametrize(
    ("given", "problem"),
    [
        ({"secure_aggregation": False}, "needs masks"),
        ({"workers": 2}, "needs masks and 3 parties"),
        ({"samples": None}, "number of this party's rows"),
        ({"program": "local_sgd"}, "local steps don't have"),
        ({"max_gain": 2}, "leave out `max_gain`"),
        ({"weighting": "equal"}, "leave out `weighting`"),
        ({"privacy": 3.0}, "DifferentialPrivacy"),
        ({"privacy": quorate.DifferentialPrivacy(1, 1e-5, colluding=3)}, "only 3 parties"),
    ],
)
def test_settings_that_would_break_the_guarantee_are_refused(given, problem):
    given = {"samples": 10, "privacy": quorate.DifferentialPrivacy(1, 1e-5), "program": "auto"} | given
    with pytest.raises(QuorateError, match=problem):
        Settings.from_arguments(given.pop("program"), None, given)


def test_privacy_without_a_federation_is_refused():
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with pytest.raises(QuorateError, match="federation="):
        quorate.start(model, optimizer, privacy=quorate.DifferentialPrivacy(1, 1e-5))


@pytest.mark.parametrize("people", [10, 10**3, 10**5, 10**7])
@pytest.mark.parametrize("multiplier", [0.5, 30.0])
def test_the_grid_holds_the_largest_sum_and_is_finer_than_the_noise(people, multiplier):
    release = noisy_gradients.Release(multiplier, "poisson", 1, 10)
    plan = noisy_gradients.Plan(quorate.DifferentialPrivacy(1, 1e-5)._settings, release, people)
    grid = noisy_gradients.choose_grid(plan, 8, 7)
    assert grid.deviation >= 4 * grid.spacing
    assert grid.spacing * 2 ** (grid.bits - 1) > people / 10 + 6 * multiplier * sqrt(8 / 7)
    assert (grid.bits == 16) == (people <= 10**3 or (people, multiplier) == (10**5, 30.0))
