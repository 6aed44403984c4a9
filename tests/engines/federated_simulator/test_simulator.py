from __future__ import annotations

import pytest
import torch

from quorate.core import checkpoint
from quorate.core.cluster import Cluster, Event, Exceptional
from quorate.core.errors import RecipeError, RunError
from quorate.core.trees import flatten
from quorate.engines.trace import Trace
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.int8 import Int8
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.coding_time import decoding_seconds, encoding_seconds
from quorate.exchange.exchange import Exchange
from quorate.federated import ClientFailure, Request
from quorate.federated.availability.always import always
from quorate.federated.client import ClientTask, make_client
from quorate.federated.round_log import RoundLog, read_rounds
from quorate.federated.server_model import ServerModel
from quorate.programs.federated import federated
from quorate.training.outer_optimizers.adam import Adam
from tests.engines.federated_simulator.simulations import (
    MADE,
    ON_AND_OFF,
    PROGRAMS,
    SIZE,
    Checkpoints,
    bound,
    simulate,
    simulator,
    with_algorithm,
)


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
@pytest.mark.parametrize("coded", [False, True])
def test_a_resumed_run_equals_the_undisturbed_one_bitwise(name, coded, tmp_path):
    program = with_algorithm(PROGRAMS[name])
    exchange = Exchange(ErrorFeedback(TopK(0.3))) if coded else Exchange()

    def go(folder, resumed=None, stop=None):
        trace = Trace(SIZE + 1)
        recorder, rounds = (
            Checkpoints(folder, trace, resumed, stop),
            RoundLog(tmp_path / "rounds", resumed.step if resumed else 0),
        )
        settings = {"availability": ON_AND_OFF, "recorder": recorder, "trace": trace, "rounds": rounds}
        try:
            return simulate(program, exchange, **settings), recorder.commits, trace.state()
        except KeyboardInterrupt:
            return None

    (tmp_path / "rounds").mkdir()
    expected, commits, traced = go(tmp_path / "whole")
    lines = read_rounds(tmp_path / "rounds")
    for stop in (1, 3, 4, 7):
        folder = tmp_path / str(stop)
        assert go(folder, stop=stop) is None
        found, again, state = go(folder, checkpoint.latest(folder, 1))
        assert torch.equal(found, expected)
        assert again == commits[stop:]
        assert state == traced
        assert read_rounds(tmp_path / "rounds") == lines


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
@pytest.mark.usefixtures("shared_tensors")
def test_clients_write_to_nothing_that_they_received(name):
    program, exchange = with_algorithm(PROGRAMS[name]), Exchange(ErrorFeedback(TopK(0.3)))
    checked = simulate(program, exchange, check_aliasing=True, availability=ON_AND_OFF)
    assert torch.equal(checked, simulate(program, exchange, availability=ON_AND_OFF))


def scripted(act, **settings):
    """Run a server's program that is a function of the simulator and a request, on 100-byte broadcasts."""
    program = with_algorithm(PROGRAMS["synchronous"])
    made = simulator(program, **settings)
    request = Request(
        0, ServerModel(MADE, Exchange(), Exchange(), program.keywords["algorithm"], Adam(), SIZE).broadcast(0)
    )
    return made, made.run(lambda server: act(server, request))


def whole(**more):
    return Cluster(seconds_per_sample=0.01, uplink=1e3, downlink=1e3, latency=0.5, **more)


def test_the_servers_uplink_is_shared_and_its_clients_links_are_their_own():
    async def act(server, request):
        server.ask([3, 4], request)
        times = [(await server.reply(), server.now()) for _ in range(2)]
        return [(reply.client, now) for reply, now in times], request.bytes

    made, (found, size) = scripted(act, cluster=whole(node=(Exceptional(ranks=(SIZE,), downlink=1e9),)))
    samples = {client: len(MADE.shards[client]) for client in (3, 4)}
    both = 2 * size / 1e3  # for two broadcasts through one uplink
    expected = {client: both + 1 + 0.01 * samples[client] + size / 1e3 + 1 for client in (3, 4)}
    assert dict(found) == pytest.approx(expected)
    _, (shared, _) = scripted(act, cluster=whole())
    assert all(now > expected[client] for client, now in shared)  # of replies that share the server's downlink
    trace = made._trace
    assert trace.sent_bytes[SIZE] == 2 * size
    assert trace.computing_seconds[3] == pytest.approx(0.01 * samples[3])


def test_clients_take_time_to_decode_the_broadcast_and_to_encode_their_update():
    downlink, uplink = Int8(), ErrorFeedback(TopK(0.3))
    program = with_algorithm(bound(federated, rounds=1, cohort=4, over_selection=0.5, downlink=downlink))
    d, made, taken = MADE.layout.numel, {}, {}
    for encoding in (None, 50.0):
        trace = Trace(SIZE + 1)
        simulate(program, Exchange(uplink), cluster=whole(encoding=encoding), trace=trace)
        made[encoding], taken[encoding] = sum(trace.samples), sum(trace.computing_seconds)
    asked = 6  # a cohort of 4, and half as many more
    expected = asked * 50 * (decoding_seconds(downlink, d) + encoding_seconds(uplink, d))
    assert made[50.0] == made[None]
    assert taken[50.0] - taken[None] == pytest.approx(expected)


def lost(event=(), availability=None, **settings):
    async def act(server, request):
        server.ask([3], request)
        found = await server.reply()
        return found, server.now(), list(server.present())

    return scripted(act, cluster=whole(event=event, detection=0.25), availability=availability, **settings)[1]


def test_a_crash_of_a_client_is_detected():
    found, now, present = lost((Event(at=0.7, kind="crash", ranks=(3,)),))
    assert isinstance(found, ClientFailure)
    assert found.why == "it crashed at 0.7 s"
    assert now == 0.95
    assert 3 not in present


def test_a_long_partition_is_detected_and_a_short_one_only_delays():
    found, now, _ = lost((Event(at=0.1, kind="cut", ranks=(3,), lasts=50.0),))
    assert (type(found), now) == (ClientFailure, 0.35)
    _, usual, _ = lost()
    found, now, _ = lost((Event(at=0.1, kind="cut", ranks=(3,), lasts=0.2),))
    assert not isinstance(found, ClientFailure)
    assert now == pytest.approx(usual + 0.2)


def test_stragglers_and_paused_clients_take_longer():
    _, usual, _ = lost()
    seconds = 0.01 * len(MADE.shards[3])
    _, slow, _ = lost((Event(at=0.0, kind="slow", ranks=(3,), factor=3.0, lasts=100.0),))
    assert slow == pytest.approx(usual + 2 * seconds)
    _, paused, _ = lost((Event(at=0.0, kind="pause", ranks=(3,), lasts=5.0),))
    assert paused > usual + 2


def test_the_reply_of_a_client_that_disconnects_is_lost_or_finished():
    class Until:
        def present(self, time):
            return time < 1.0

        def next_change(self, time):
            return 1.0 if time < 1.0 else float("inf")

    def leaves(client, rand):
        return Until() if client == 3 else always(client, rand)

    found, now, _ = lost(availability=leaves)
    assert (found.why, now) == ("it disconnected", 1.0)
    found, now, present = lost(availability=leaves, on_disconnect="finishes")
    assert found.client == 3
    assert not isinstance(found, ClientFailure)
    assert 3 not in present


def test_a_rejected_reply_has_no_effect_on_its_client():
    async def act(server, request):
        server.ask([3], request)
        reply = await server.reply()
        server.refuse(reply, "a trial")
        before = flatten(server.memory(3))
        server.ask([3], request)
        again = await server.reply()
        server.accept(again)
        return before, flatten(server.memory(3)), reply, again

    program = with_algorithm(PROGRAMS["synchronous"])
    made = simulator(program, Exchange(ErrorFeedback(TopK(0.3))), cluster=whole())
    request = Request(
        0, ServerModel(MADE, Exchange(), Exchange(), program.keywords["algorithm"], Adam(), SIZE).broadcast(0)
    )
    before, after, reply, again = made.run(lambda server: act(server, request))
    assert before == {}
    assert after
    assert all(torch.equal(a, b) for a, b in zip(reply.message("update"), again.message("update"), strict=True))


def test_released_clients_are_available_and_their_replies_are_dropped():
    async def act(server, request):
        server.ask([3, 4], request)
        server.release([3], 0)
        assert 3 in server.present()
        assert 4 not in server.present()
        first = await server.reply()
        return first.client, await server.reply()

    assert scripted(act)[1] == (4, None)


def test_a_wait_ends_at_its_deadline():
    async def act(server, request):
        server.ask([3], request)
        assert await server.reply(0.001) is None
        assert server.now() == 0.001
        assert not await server.arrivals(0.002)
        assert server.now() == 0.002
        return True

    assert scripted(act)[1]


def test_a_wait_for_arrivals_ends_with_the_first():
    async def act(server, request):
        before = set(server.present())
        assert await server.arrivals(1e9)
        return before, set(server.present())

    before, after = scripted(act, availability=ON_AND_OFF)[1]
    assert len(after - before) == 1


def test_a_client_whose_task_fails_does_not_stop_the_others():
    program = with_algorithm(PROGRAMS["synchronous"])
    made = simulator(program, cluster=whole())
    run_batch = type(made._clients).run_batch

    def fails(self, tasks, train):
        return [
            RunError("a bad sample") if task.client == 3 else result
            for task, result in zip(tasks, run_batch(self, tasks, train), strict=True)
        ]

    async def act(server, request):
        server.ask([3, 4], request)
        return [await server.reply(), await server.reply()]

    request = Request(
        0, ServerModel(MADE, Exchange(), Exchange(), program.keywords["algorithm"], Adam(), SIZE).broadcast(0)
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(made._clients), "run_batch", fails)
        found = {each.client: each for each in made.run(lambda server: act(server, request))}
    assert isinstance(found[3], ClientFailure)
    assert found[3].why == "it failed: a bad sample"
    assert not isinstance(found[4], ClientFailure)


def test_clients_report_their_samples_and_memory():
    made = simulator(
        with_algorithm(PROGRAMS["synchronous"]), cluster=whole(node=(Exceptional(ranks=(2,), memory=1e9),))
    )
    assert made.facts(2) == {"samples": float(len(MADE.shards[2])), "memory": 1e9}
    assert made.facts(1) == {"samples": float(len(MADE.shards[1]))}


@pytest.mark.parametrize(
    ("cluster", "problem"),
    [
        (whole(event=(Event(at=1.0, kind="crash", ranks=(SIZE,)),)), "the federation's server"),
        (whole(event=(Event(at=1.0, kind="crash", ranks=(SIZE + 1,)),)), "the last is rank 12"),
        (Cluster(seconds_per_sample="measured"), 'can\'t be "measured"'),
    ],
)
def test_clusters_that_do_not_fit_a_federation_are_refused(cluster, problem):
    with pytest.raises(RecipeError, match=problem):
        simulator(with_algorithm(PROGRAMS["synchronous"]), cluster=cluster)


def test_local_training_costs_the_number_of_its_samples():
    clients = make_client(with_algorithm(PROGRAMS["synchronous"]), MADE, Exchange(), SIZE)
    asked = ClientTask(0, {}, Request(0, {}, {"steps": 2.0}), MADE.shards[0])
    assert clients.cost(asked) == 8
    assert clients.cost(asked._replace(request=Request(0, {}))) == len(MADE.shards[0])
