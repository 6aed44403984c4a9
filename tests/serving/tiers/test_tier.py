"""A model divided between two tiers over a real connection: equal bits, and an answer whatever happens to the link."""

from __future__ import annotations

from concurrent.futures import Future, ThreadPoolExecutor
from copy import deepcopy
from functools import partial
from threading import Event

import pytest
import torch
from torch import nn
from torch.nn import functional

from quorate.core.errors import RunError
from quorate.network.identity import provisioning
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.serving.tiers import tier
from quorate.serving.tiers.activation_codec import ActivationCodec
from quorate.serving.tiers.answer import Answer
from quorate.serving.tiers.batching import BatchSettings
from quorate.serving.tiers.latencies import Latencies
from quorate.serving.tiers.link import Link
from quorate.serving.tiers.port import RecentAnswers, TierPort
from quorate.serving.tiers.protocol import MAX_SAMPLES, activation_limit, channel_options
from quorate.serving.tiers.tier import EarlyExit, NextTier, Tier
from quorate.tasks import Data, Task
from quorate.training.splitting.inference_units import InferenceUnits
from tests.commands import until
from tests.serving.tiers.breakable_link import breakable_link

MODEL = "0" * 64


class Slow(nn.Module):
    """Passes its input on, once `gate` is open."""

    gate = None
    begun = Event()

    def forward(self, x):
        if self.gate is not None and x.device.type != "meta":
            self.begun.set()
            assert self.gate.wait(10)
        return x * 1


def build(width=8):
    return nn.Sequential(nn.Linear(6, width), nn.ReLU(), Slow(), nn.Linear(width, 3))


class Pair:
    """A cloud, the link to it, and what a device needs to use both."""

    def __init__(self, folder, link, queue=64, width=8):
        provisioning.init(folder, hosts=[f"127.0.0.1:{link.port}"])
        self.bundle = provisioning.invite(folder, "camera").bundle
        self.identity = ServerIdentity.load(folder)
        self.link, self.model, self.x = link, build(width).eval(), torch.randn(4, 6)
        data = Data(self.x, torch.zeros(4, dtype=torch.long))
        task = Task(partial(build, width), functional.cross_entropy, data, data)
        self.units = InferenceUnits(self.model, task)
        self.served = Latencies()
        self.remote = deepcopy(self.model)
        cloud = Tier("cloud", InferenceUnits(self.remote, task))
        self.port = TierPort(cloud, MODEL, 0, self.identity, self.served, BatchSettings(queue=queue))

    def connected(self, model=MODEL, timeout=5.0, log=lambda text: None):
        limit = activation_limit(self.units)
        connection = Link(ClientIdentity.load(self.bundle), model, timeout, log, interval=0.05, limit=limit)
        connection.open()
        return connection

    def device(self, connection, codec=None, log=lambda text: None):
        return Tier("device", self.units, NextTier(connection, 2, ActivationCodec(codec, 0)), log=log)

    def whole(self, x):
        with torch.no_grad():
            return self.model(x)


@pytest.fixture
def pair(tmp_path, request):
    with breakable_link() as link:
        made = Pair(tmp_path / "net", link, getattr(request, "param", 64))
        with made.port.listening("127.0.0.1:0") as port:
            link.target = port
            yield made


def test_the_divided_model_has_the_bits_of_the_whole(pair):
    connection = pair.connected()
    try:
        for samples in (1, 3, 4):
            x = pair.x[:samples]
            answer = pair.device(connection).compute(x, 0, samples)
            assert answer.places == ("cloud",) * samples
            assert torch.equal(answer.output, pair.whole(x))
        alone = torch.cat([pair.device(connection, "int8").compute(x[None], 0, 1).output for x in pair.x])
        lossy = pair.device(connection, "int8").compute(pair.x, 0, 4)
        assert lossy.places == ("cloud",) * 4
        assert torch.allclose(lossy.output, pair.whole(pair.x), atol=0.1)
        assert torch.allclose(lossy.output, alone, atol=1e-6)
    finally:
        connection.close()


@pytest.mark.slow
def test_a_batch_of_large_activations_reaches_the_cloud(tmp_path):
    with breakable_link() as link:
        pair = Pair(tmp_path, link, width=1 << 20)
        with pair.port.listening("127.0.0.1:0") as link.target:
            connection = pair.connected(timeout=60.0)
            try:  # 80 MiB, more than a federation's messages
                assert pair.device(connection).compute(torch.randn(20, 6), 0, 20).places == ("cloud",) * 20
            finally:
                connection.close()


def test_what_the_device_computes_for_the_cloud_is_logged_once(pair):
    log, samples = [], MAX_SAMPLES + 1
    connection = pair.connected()
    try:
        device = pair.device(connection, log=log.append)
        for _ in range(2):
            assert set(device.compute(torch.randn(samples, 6), 0, samples).places) == {"device"}
        assert connection.state.up
    finally:
        connection.close()
    assert len(log) == 1
    assert "device: 4097 samples are computed here: 4097 samples with 0 MiB of activations are too many" in log[0]


@pytest.mark.integration
def test_message_size_limit_grows_with_the_activations(pair):
    assert activation_limit(pair.units) == 1 << 28
    data = Data(pair.x, torch.zeros(4, dtype=torch.long))
    make = partial(build, 1 << 21)
    wide = InferenceUnits(make(), Task(make, functional.cross_entropy, data, data))
    assert activation_limit(wide) == 64 * (1 << 21) * 4
    assert dict(channel_options(activation_limit(wide)))["grpc.max_receive_message_length"] > activation_limit(wide)


@pytest.mark.integration
def test_each_request_is_answered_once_while_the_link_breaks_and_comes_back(pair):
    log = []
    connection = pair.connected(log=log.append)
    device = pair.device(connection)
    places = []

    def ask(number):
        x = torch.full((1, 6), number / 100)
        answer = device.compute(x, 0, 1)
        places.extend(answer.places)
        return torch.equal(answer.output, pair.whole(x))

    try:
        with ThreadPoolExecutor(4) as pool:
            for round in range(2):
                assert all(pool.map(ask, range(round, 40)))
                pair.link.cut()
                assert all(pool.map(ask, range(40)))
                assert not connection.state.up
                pair.link.restore()
                until(lambda: connection.state.up, 20)
            assert all(pool.map(ask, range(5)))
    finally:
        connection.close()
    assert len(places) == 40 + 40 + 39 + 40 + 5
    assert places.count("device") >= 70
    assert places[-5:] == ["cloud"] * 5
    assert places.count("cloud") <= pair.served.statistics().total.answers
    assert sum("does not answer" in line for line in log) == 2


@pytest.mark.integration
def test_a_cloud_that_takes_too_long_is_not_waited_for(pair):
    connection = pair.connected(timeout=0.3)
    pair.remote[2].gate = Event()
    try:
        answer = pair.device(connection).compute(pair.x, 0, 4)
        assert answer.places == ("device",) * 4
        assert torch.equal(answer.output, pair.whole(pair.x))
    finally:
        pair.remote[2].gate.set()
        connection.close()


@pytest.mark.parametrize("pair", [1], indirect=True)
def test_a_busy_cloud_leaves_the_work_to_the_device(pair):
    connection = pair.connected(timeout=10.0)
    pair.remote[2].gate, pair.remote[2].begun = Event(), Event()
    device = pair.device(connection)
    try:
        with ThreadPoolExecutor(3) as pool:
            waiting = [pool.submit(device.compute, pair.x, 0, 4)]
            assert pair.remote[2].begun.wait(10)
            waiting.append(pool.submit(device.compute, pair.x, 0, 4))
            until(lambda: pair.port.batcher.waiting() == 1, 10)
            assert device.compute(pair.x, 0, 4).places == ("device",) * 4
            assert connection.state.up
            pair.remote[2].gate.set()
            assert all(each.result(10).places == ("cloud",) * 4 for each in waiting)
    finally:
        pair.remote[2].gate.set()
        connection.close()
    assert pair.served.statistics().busy == 1


def test_offloading_picks_the_faster_route_and_adapts_to_changes(monkeypatch):
    now = [100.0]
    monkeypatch.setattr(tier.time, "monotonic", lambda: now[0])
    pace, seconds = tier._Pace(), {"next": 0.1, "own": 0.3}
    taken = []
    for _ in range(400):
        taken.append(pace.choose())
        pace.record_time(taken[-1], seconds[taken[-1]])
        now[0] += 0.02
        if len(taken) == 200:
            seconds["next"] = 2.0  # the link got slow
    assert taken[:2] == ["next", "own"]
    assert taken[:200].count("next") > 190
    assert taken[-100:].count("own") > 95


def test_an_answer_that_is_too_large_to_keep_is_still_returned():
    finished = Future()
    finished.set_result(Answer(torch.empty(17 << 20), ("cloud",)))
    assert RecentAnswers().get((0, "a"), lambda: finished) is finished


def test_a_request_that_is_sent_again_is_computed_once():
    recent, futures = RecentAnswers(), []

    def compute():
        futures.append(Future())
        return futures[-1]

    first = recent.get((0, "a"), compute)
    assert recent.get((0, "a"), compute) is first
    assert recent.get((1, "a"), compute) is not first
    for number in range(200):
        recent.get((2, str(number)), compute).set_result(Answer(torch.empty(1 << 18), ("cloud",)))
    assert len(recent._held) <= 65


def test_another_model_is_refused_at_the_start(pair):
    with pytest.raises(RunError, match="copy the same run's folder"):
        pair.connected(model="1" * 64)


def test_a_revoked_device_is_refused(pair):
    provisioning.revoke(pair.identity.folder, "camera")
    with pytest.raises(RunError, match=r"the next tier rejects `camera`.*revoked"):
        pair.connected()


@pytest.mark.integration
def test_without_a_cloud_the_device_starts_and_answers(pair):
    pair.link.cut()
    log = []
    connection = pair.connected(log=log.append)
    try:
        assert pair.device(connection).compute(pair.x, 0, 4).places == ("device",) * 4
        assert "until there is one, this tier computes everything itself" in log[0]
        pair.link.restore()
        until(lambda: connection.state.up, 20)
        assert pair.device(connection).compute(pair.x, 0, 4).places == ("cloud",) * 4
    finally:
        connection.close()


def test_confident_samples_exit_early_on_the_device(pair):
    connection = pair.connected()

    def classify(activations):
        sure = activations[:, :1] > pair.units.compute(pair.x, 0, 1)[:, :1].median()
        return torch.where(sure, torch.tensor([9.0, 0.0, 0.0]), torch.zeros(3))

    leave = EarlyExit(0, classify, 0.9)
    device = Tier("device", pair.units, NextTier(connection, 2, ActivationCodec(None, 0)), [leave])
    try:
        answer = device.compute(pair.x, 0, 4)
        early = torch.tensor([place == "device (early exit)" for place in answer.places])
        assert early.sum() == 2
        assert answer.places.count("cloud") == 2
        assert torch.allclose(answer.output[~early], pair.whole(pair.x[~early]), atol=1e-6)  # in other batches
        assert answer.output[early].argmax(dim=1).tolist() == [0, 0]
    finally:
        connection.close()
