"""A run's model served over HTTP, whole and divided: equal bits, clear refusals."""

from __future__ import annotations

import http.client
import json
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

import pytest
import torch

import quorate
from quorate.core.errors import QuorateError
from quorate.network.identity import provisioning
from quorate.runs import final_model
from quorate.serving.endpoint import http_endpoint, roles
from quorate.serving.placement import plan
from quorate.serving.placement.plan import Placement, TierUnits
from quorate.serving.tiers.batching import BatchSettings
from tests.commands import until
from tests.network.conftest import healthy  # noqa: F401
from tests.serving.tiers.breakable_link import breakable_link

ALONE = BatchSettings(samples=1)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    program = {"name": "synchronous_sgd", "steps": 20}
    folder = tmp_path_factory.mktemp("served") / "run"
    return quorate.run("first_run", program=program, out=folder).folder


@contextmanager
def connected(running):
    endpoint = http_endpoint.Endpoint(running.service, running.health, running.metrics)
    with http_endpoint.listening("127.0.0.1:0", endpoint) as url:
        connection = http.client.HTTPConnection(url.removeprefix("http://"), timeout=20)

        def ask(method, path, body=None, **headers):
            connection.request(method, path, body, headers)
            reply = connection.getresponse()
            return reply.status, json.loads(reply.read())

        yield ask
        connection.close()


@pytest.mark.integration
def test_expect_100_continue_is_supported(run):
    """As `curl` does with a large body."""
    with roles.serve_whole_model(run, None, None, ALONE) as running:
        endpoint = http_endpoint.Endpoint(running.service, running.health, running.metrics)
        with http_endpoint.listening("127.0.0.1:0", endpoint) as url:
            host, _, port = url.removeprefix("http://").partition(":")
            with socket.create_connection((host, int(port)), timeout=20) as client:
                client.sendall(
                    b"POST /predict HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n"
                )
                assert client.recv(100).startswith(b"HTTP/1.1 100 Continue")
                client.sendall(b"[]")
                assert client.recv(100).startswith(b"HTTP/1.1 400")


@pytest.mark.integration
def test_predictions_over_http_have_the_bits_of_predict(run):
    final = final_model.load(run)
    x = final.task.test.x[:3]
    with roles.serve_whole_model(run, None, None, ALONE) as running, connected(running) as ask:
        status, answer = ask("POST", "/predict", json.dumps({"x": x.tolist()}))
        assert status == 200
        assert torch.equal(torch.tensor(answer["output"]), final_model.outputs(final, x))
        assert answer["prediction"] == final_model.predictions(final, torch.tensor(answer["output"])).tolist()
        assert ask("GET", "/health")[1]["status"] == "ok"
        assert ask("POST", "/predict", json.dumps([[1.0, 2.0]]))[0] == 400
        measured = ask("GET", "/metrics")[1]
        assert (measured["requests"], measured["failed"], measured["places"]["server"]["answers"]) == (2, 1, 1)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("words", "status", "problem"),
    [
        (("GET", "/predict"), 405, "does not take GET"),
        (("POST", "/predicts", "{}"), 404, "there is no /predicts"),
        (("POST", "/predict", "{}"), 400, "there is no `x`"),
        (("POST", "/predict", iter([b"{", b"}"])), 400, "there is no `x`"),
        (("POST", "/predict", b" " * (http_endpoint.MAX_BODY + 1)), 413, "more than 16777216"),
    ],
)
def test_a_wrong_request_is_told_what_was_wrong(run, words, status, problem):
    with roles.serve_whole_model(run, None, None, ALONE) as running, connected(running) as ask:
        found = ask(*words)
        assert found[0] == status
        assert problem in found[1]["error"]
        assert ask("GET", "/health")[0] == 200


def test_a_full_queue_is_answered_at_once(run, monkeypatch):
    gate, begun, x = Event(), Event(), torch.zeros(1, 64)
    apply = roles.apply
    monkeypatch.setattr(roles, "apply", lambda model, x: (begun.set(), gate.wait(10), apply(model, x))[-1])
    with (
        roles.serve_whole_model(run, None, None, ALONE._replace(queue=1)) as running,
        connected(running) as ask,
        ThreadPoolExecutor(2) as pool,
    ):
        first = pool.submit(running.service.predict, x)
        assert begun.wait(10)
        second = pool.submit(running.service.predict, x)
        until(lambda: running.waiting() == 1, 10)
        status, answer = ask("POST", "/predict", json.dumps(x.tolist()))
        gate.set()
        assert (status, answer["error"]) == (503, "1 requests are waiting already")
        assert torch.equal(first.result(10).output, second.result(10).output)
        assert running.statistics.busy == 1


@pytest.mark.integration
def test_three_tier_placement_falls_back_to_edge_and_device(run, tmp_path):
    tiers = tuple(
        TierUnits(name=name, units=(unit,)) for name, unit in zip(("device", "edge", "cloud"), "012", strict=True)
    )
    written = plan.write(run, Placement(tiers=tiers, seconds=0.1))
    final = final_model.load(run)
    x = final.task.test.x[:3]
    try:
        with breakable_link() as to_cloud, breakable_link() as to_edge:
            bundles = []
            for name, link in (("cloud", to_cloud), ("edge", to_edge)):
                provisioning.init(tmp_path / name, hosts=[f"127.0.0.1:{link.port}"])
                bundles.append(roles.NextSettings(provisioning.invite(tmp_path / name, "before").bundle, timeout=10.0))
            with roles.serve_upper_tier(run, None, "cloud", tmp_path / "cloud", "127.0.0.1:0", ALONE) as cloud:
                to_cloud.target = int(cloud.address.rpartition(":")[2])
                own = tmp_path / "edge", "127.0.0.1:0", ALONE
                with roles.serve_upper_tier(run, None, "edge", *own, bundles[0]) as edge:
                    to_edge.target = int(edge.address.rpartition(":")[2])
                    with roles.serve_device_tier(run, None, bundles[1], ALONE) as device:
                        answer = device.service.predict(x)
                        assert answer.place == "cloud"
                        assert torch.equal(answer.output, final_model.outputs(final, x))
                        to_cloud.cut()
                        assert device.service.predict(x).place == "edge"
                        to_edge.cut()
                        last = device.service.predict(x)
                        assert last.place == "device"
                        assert torch.equal(last.output, answer.output)
                        assert not device.health()["next"]["up"]
    finally:
        written.unlink()


def test_a_tier_without_a_placement_needs_a_cut(run, tmp_path):
    provisioning.init(tmp_path / "net")
    following = roles.NextSettings(provisioning.invite(tmp_path / "net", "camera").bundle)
    with (
        pytest.raises(QuorateError, match=r"--cut UNIT, .* one of 0, 1, 2"),
        roles.serve_device_tier(run, None, following, ALONE),
    ):
        pass


def test_a_port_in_use_is_named(run):
    with socket.create_server(("127.0.0.1", 0)) as taken, roles.serve_whole_model(run, None, None, ALONE) as running:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        endpoint = http_endpoint.Endpoint(running.service, running.health, running.metrics)
        with (
            pytest.raises(QuorateError, match=f"can't listen at {address}"),
            http_endpoint.listening(address, endpoint),
        ):
            pass
