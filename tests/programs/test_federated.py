from __future__ import annotations

import math
from functools import partial
from pathlib import Path

import pytest
import torch

from quorate.core.errors import RecipeError, RunError
from quorate.exchange.aggregators.fltrust import fltrust
from quorate.exchange.exchange import Exchange
from quorate.federated import ClientFailure, InMemoryReply, NoClientsLeft
from quorate.federated.algorithms.fed_avg import FedAvg
from quorate.federated.algorithms.scaffold import Scaffold
from quorate.federated.client_selection.by_speed import by_speed
from quorate.programs import make_plan
from quorate.programs.federated import federated
from quorate.runs.recipe.recipe import parse
from tests.programs.scripted import MADE, SGD, SIZE, Does, Done, Scripted, answer, run

ALL = tuple(range(SIZE))


def asked(server, round):
    return [client for client, request in server.requests if request.round == round]


def test_a_round_averages_the_replies_of_its_cohort():
    server = Scripted(lambda client, request: Does(1.0, answer(client, request, value=float(client))))
    parameters = run(federated, server, rounds=1, cohort=SIZE)
    assert sorted(asked(server, 0)) == list(ALL)
    torch.testing.assert_close(MADE.initial() - parameters, torch.full_like(parameters, sum(ALL) / SIZE))
    assert server.commits[0][1] == [(client, 0) for client in ALL]


def test_the_result_does_not_depend_on_the_order_of_replies():
    def at(order):
        def script(client, request):
            return Does(order(client), answer(client, request, value=0.1 * client, samples=1.0 + client))

        return run(federated, Scripted(script), rounds=3, cohort=SIZE)

    assert torch.equal(at(lambda client: client), at(lambda client: 10 - client))


def test_with_over_selection_the_first_replies_complete_the_round_and_other_requests_are_cancelled():
    server = Scripted(lambda client, request: Does(1.0 + client, answer(client, request)))
    run(federated, server, rounds=1, cohort=3, over_selection=1.0)
    assert len(asked(server, 0)) == 6
    assert server.taken == [(0, 0), (1, 0), (2, 0)]
    assert sorted(server.released) == [3, 4, 5]


def test_a_deadline_ends_a_round_with_the_replies_received():
    server = Scripted(lambda client, request: Does(1.0 if client < 4 else 100.0, answer(client, request)))
    run(federated, server, rounds=1, cohort=SIZE, deadline=5.0, quorum=3)
    clock, used, _, _ = server.commits[0]
    assert (clock, len(used)) == (5.0, 4)
    assert sorted(server.released) == [4, 5]


def test_without_a_quorum_further_clients_are_selected_and_late_replies_still_count():
    server = Scripted(lambda client, request: Does(1.0 if client > 1 else 7.0, answer(client, request)))
    run(federated, server, rounds=1, cohort=SIZE, deadline=5.0, quorum=SIZE)
    assert server.commits[0][0] == 7.0
    assert len(server.commits[0][1]) == SIZE


def test_a_failed_client_costs_a_round_only_its_own_update():
    def script(client, request):
        return Does(
            1.0, ClientFailure(client, request.round, "it vanished") if client == 2 else answer(client, request)
        )

    server = Scripted(script)
    run(federated, server, rounds=4, cohort=SIZE)
    assert [clock for clock, *_ in server.commits] == [1.0, 2.0, 3.0, 4.0]
    assert all(len(used) == SIZE - 1 for _, used, _, _ in server.commits)


def test_failed_clients_are_selected_again_a_limited_number_of_times():
    def script(client, request):
        return Does(1.0, ClientFailure(client, request.round, "it vanished"))

    server = Scripted(script)
    with pytest.raises(NoClientsLeft, match=r"round 1: .* client \d: it vanished"):
        run(federated, server, rounds=1, cohort=SIZE)
    assert all(asked(server, 0).count(client) == 3 for client in ALL)


def test_without_clients_the_server_gives_up_after_its_patience():
    server = Scripted(comes=(math.inf,) * SIZE)
    with pytest.raises(NoClientsLeft, match="for 60 seconds"):
        run(federated, server, rounds=1, cohort=2, patience=60.0)
    assert server.clock == 60.0


def test_with_clients_that_never_reply_the_server_gives_up():
    server = Scripted(lambda client, request: Does(1.0, None))
    with pytest.raises(NoClientsLeft):
        run(federated, server, rounds=1, cohort=SIZE, deadline=10.0, patience=60.0)
    assert server.clock <= 10.0 + 60.0 + 10.0


def test_the_first_round_waits_for_a_whole_cohort_but_not_for_ever():
    server = Scripted(comes=(5.0, 6.0, 7.0, 8.0, math.inf, math.inf))
    run(federated, server, rounds=2, cohort=4, gathering=30.0)
    assert [clock for clock, *_ in server.commits] == [9.0, 10.0]
    late = Scripted(comes=(5.0, 6.0, math.inf, math.inf, math.inf, math.inf))
    run(federated, late, rounds=2, cohort=4, gathering=30.0)
    assert [clock for clock, *_ in late.commits] == [36.0, 37.0]


MALICIOUS = {
    "NaN": lambda client, request: answer(client, request, value=math.nan),
    "huge": lambda client, request: answer(client, request, value=math.inf),
    "wrong shape": lambda client, request: InMemoryReply(
        client, request.round, {"update": (torch.zeros(3),)}, answer(client, request).numbers
    ),
    "wrong dtype": lambda client, request: InMemoryReply(
        client,
        request.round,
        {"update": (torch.zeros(MADE.layout.numel, dtype=torch.float64),)},
        answer(client, request).numbers,
    ),
    "nothing": lambda client, request: InMemoryReply(client, request.round, {}, answer(client, request).numbers),
    "negative samples": lambda client, request: answer(client, request, samples=-1e9),
    "a loss of NaN": lambda client, request: answer(client, request, loss=math.nan),
    "another's round": lambda client, request: InMemoryReply(client, request.round + 7, {}, {}),
}


@pytest.mark.parametrize("what", MALICIOUS)
def test_a_malicious_reply_is_rejected_and_the_round_continues(what):
    def script(client, request):
        return Does(1.0, MALICIOUS[what](client, request) if client == 3 else answer(client, request))

    server = Scripted(script)
    parameters = run(federated, server, rounds=2, cohort=SIZE)
    assert {client for client, _, _ in server.refused} == {3}
    assert all(3 not in [client for client, _ in used] for _, used, _, _ in server.commits)
    torch.testing.assert_close(parameters, MADE.initial() - 2)


def slow_two(client, request):
    return Does(7.5 if client == 2 else 1.0, answer(client, request, value=float(request.round + 1)))


def test_late_replies_are_dropped():
    server = Scripted(slow_two)
    run(federated, server, rounds=4, cohort=SIZE, deadline=5.0)
    assert (2, 0) not in server.taken
    assert 2 in server.released


def test_late_replies_are_added_to_a_later_round_with_a_discount():
    server = Scripted(slow_two)
    parameters = run(federated, server, rounds=4, cohort=SIZE, deadline=5.0, late="buffer")
    assert server.released == []
    place = 3  # from 7 to 8 seconds, as the others' first round takes 5
    used, discount = server.commits[place][1], (1 + place) ** -0.5
    before = server.commits[place - 1][2]["parameters"]
    fresh = [client for client, round in used if round == place]
    step = (len(fresh) * (place + 1) + discount * 1.0) / (len(fresh) + discount)
    torch.testing.assert_close(before - server.commits[place][2]["parameters"], torch.full_like(parameters, step))


def test_replies_that_are_too_stale_are_rejected():
    server = Scripted(slow_two)
    run(federated, server, rounds=4, cohort=SIZE, deadline=5.0, late="buffer", max_staleness=2)
    assert server.refused == [(2, "it belongs to round 1, but arrived in round 4", False)]
    assert all((2, 0) not in used for _, used, _, _ in server.commits)


def test_a_run_is_resumed_in_the_middle_of_a_round():
    whole = Scripted()
    expected = run(federated, whole, rounds=3, cohort=4)
    cohort = sorted(asked(whole, 1))
    _, request = next((c, r) for c, r in whole.requests if r.round == 1)
    server = Scripted(asked={1: cohort}, kept=[answer(cohort[0], request)], recorder=Done(1, whole.commits[0][2]))
    assert torch.equal(run(federated, server, rounds=3, cohort=4), expected)
    assert sorted(asked(server, 1)) == cohort[1:]
    assert server.commits[0][1] == [(client, 1) for client in cohort]
    assert (cohort[0], 1) not in server.taken  # once, before the crash


def test_late_replies_that_were_accepted_before_a_crash_are_used():
    whole = Scripted()
    run(federated, whole, rounds=1, cohort=2, late="buffer")
    kept = answer(5, whole.requests[0][1], value=3.0)
    server = Scripted(kept=[kept], recorder=Done(1, whole.commits[0][2]))
    run(federated, server, rounds=2, cohort=2, late="buffer")
    assert (5, 0) in server.commits[0][1]
    assert server.commits[0][3]["late"] == 1.0


def test_slow_clients_do_as_many_steps_as_they_can():
    def script(client, request):
        steps = request.numbers.get("steps", 20.0)
        return Does(steps * (1.0 if client == 0 else 0.1), answer(client, request, steps=steps))

    server = Scripted(script, told=lambda client: {"samples": 20.0})
    run(federated, server, rounds=6, cohort=SIZE, batch=1, deadline=10.0, partial=True)
    limits = [request.numbers.get("steps") for client, request in server.requests if client == 0]
    assert limits[0] is None
    assert all(steps is not None and steps < 20 for steps in limits[1:])
    assert all((0, round) in server.taken for round in range(1, 6))
    assert all("steps" not in request.numbers for client, request in server.requests if client == 1)


def test_only_clients_that_meet_the_requirements_are_selected():
    server = Scripted(told=lambda client: {"samples": 10.0 * client, "memory": 1e9})
    run(federated, server, rounds=3, cohort=SIZE, require={"samples": 30.0})
    assert {client for client, _ in server.requests} == {3, 4, 5}


def test_requirements_that_no_client_meets_are_refused_at_once():
    server = Scripted(told=lambda client: {"samples": 10.0 * client})
    with pytest.raises(RunError, match=r"0 of 6 clients meet `require`, but 1 are needed; .* samples = 50"):
        run(federated, server, rounds=3, cohort=2, require={"samples": 60.0, "memory": 1.0})
    assert server.clock == 0.0


def test_the_selection_knows_the_clients_speed():
    server = Scripted(lambda client, request: Does(9.0 if client < 3 else 1.0, answer(client, request)))
    run(federated, server, rounds=12, cohort=2, selection=partial(by_speed, within=2.0))
    assert all(client >= 3 for client, request in server.requests if request.round >= 6)


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"rounds": 0}, "`rounds`"),
        ({"cohort": 7}, "6 clients"),
        ({"cohort": 0}, "`cohort`"),
        ({"over_selection": -0.1}, "`over_selection`"),
        ({"quorum": 4}, "`quorum`"),
        ({"deadline": 0.0}, "`deadline`"),
        ({"held_out": 1.0}, "`held_out`"),
        ({"late": "buffer", "algorithm": Scaffold()}, "Scaffold needs replies of one round"),
        ({"late": "buffer", "max_staleness": 0}, "`max_staleness`"),
    ],
)
def test_invalid_settings_are_refused(settings, says):
    whole = {"rounds": 3, "cohort": 3, "algorithm": FedAvg(), "optimizer": SGD} | settings
    with pytest.raises(RecipeError, match=says):
        make_plan(partial(federated, **whole), SIZE)


OWN_COLLECTIVE = """
workers = 10
[program]
name = "federated"
rounds = 1
[optimizer]
name = "sgd"
lr = 0.1
[[codec]]
name = "power_sgd"
"""


def test_a_codec_with_collectives_of_its_own_is_refused_before_a_run():
    with pytest.raises(RecipeError, match="power_sgd needs collectives of all workers"):
        parse(OWN_COLLECTIVE, "federated", Path())


TRUSTS_2 = Exchange(aggregator=partial(fltrust, f=1, own=2))


def reply_with_attacker_0(client, request):
    return answer(client, request, value=1.0 if client else -100.0)


def test_the_trusted_client_is_in_every_cohort():
    server = Scripted(lambda client, request: Does(1.0, reply_with_attacker_0(client, request)))
    parameters = run(federated, server, rounds=10, cohort=3, exchange=TRUSTS_2)
    assert all(len(asked(server, round)) == 3 and 2 in asked(server, round) for round in range(10))
    assert {client for client, _ in server.requests} == set(ALL)
    torch.testing.assert_close(MADE.initial() - parameters, torch.full_like(parameters, 10.0))


@pytest.mark.parametrize("trouble", ["slow", "fails once", "comes late"])
def test_a_round_waits_for_the_trusted_client(trouble):
    def script(client, request):
        if client == 2 and trouble == "fails once" and asked(server, 0).count(2) == 1:
            return Does(1.0, ClientFailure(2, 0, "it has dropped out"))
        return Does(20.0 if client == 2 and trouble == "slow" else 1.0, reply_with_attacker_0(client, request))

    server = Scripted(script, [30.0 if each == 2 and trouble == "comes late" else 0.0 for each in ALL])
    parameters = run(federated, server, rounds=1, cohort=SIZE, deadline=5.0, gathering=0.0, exchange=TRUSTS_2)
    torch.testing.assert_close(MADE.initial() - parameters, torch.ones_like(parameters))


def test_a_run_stops_if_the_trusted_client_stays_away():
    server = Scripted(comes=[math.inf if each == 2 else 0.0 for each in ALL])
    with pytest.raises(NoClientsLeft, match="no valid reply of client 2, which the aggregator trusts"):
        run(federated, server, rounds=1, cohort=3, exchange=TRUSTS_2)
    assert server.commits == []
