"""Machines are played by addresses of the loopback network."""

from __future__ import annotations

import datetime
import json
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist

from quorate.engines.hosts.relay import VARIABLE, Relay, open_tunnel
from quorate.engines.processes.detours import _Detoured, wrap_store_for_relays

FIRST, ONE, OTHER = "127.0.0.2", "127.0.0.3", "127.0.0.4"


@pytest.fixture
def relays():
    """The relays of two machines, which forward by way of a third; the ports of all."""
    listening = [socket.create_server((address, 0)) for address in (FIRST, "127.0.0.1", "127.0.0.1")]
    ports = [each.getsockname()[1] for each in listening]
    third = (FIRST, ports[0])
    made = [Relay(each, "secret", [ONE, OTHER], third if rank else None) for rank, each in enumerate(listening)]
    yield ports
    for each in made:
        each.close()


def test_two_machines_that_can_not_meet_sum_through_a_third(relays):
    store, timeout = dist.HashStore(), datetime.timedelta(seconds=60)
    facts = [
        {"own": own, "unreachable": [peer], "relay": port, "token": "secret"}
        for own, peer, port in ((ONE, OTHER, relays[1]), (OTHER, ONE, relays[2]))
    ]
    stores = [_Detoured(store, each) for each in facts]

    def worker(rank):
        options = dist.ProcessGroupGloo._Options()
        options._devices = [dist.ProcessGroupGloo.create_device(hostname=facts[rank]["own"])]
        options._timeout = timeout
        group = dist.ProcessGroupGloo(dist.PrefixStore("group", stores[rank]), rank, 2, options)
        total = torch.full((300_000,), 1.0 + rank)
        group.allreduce([total]).wait()
        return total

    with ThreadPoolExecutor(2) as threads:
        totals = list(threads.map(worker, range(2)))
    assert all(bool((each == 3).all()) for each in totals)
    assert [len(each._ports) for each in stores] == [0, 1]  # of two workers, one connects


@pytest.mark.parametrize(("token", "to"), [("guessed", ONE), ("secret", "127.0.0.9")])
def test_a_relay_forwards_for_machines_of_the_run_only(token, to, relays):
    with pytest.raises(ValueError, match="invalid literal"):
        open_tunnel(("127.0.0.1", relays[1]), token, (to, 1))


def test_other_values_and_runs_without_detours_are_left_alone(monkeypatch):
    store = dist.HashStore()
    assert wrap_store_for_relays(store) is store
    monkeypatch.setenv(VARIABLE, json.dumps({"own": ONE, "unreachable": [OTHER], "relay": 1, "token": ""}))
    made = wrap_store_for_relays(store)
    made.set("key", "value")
    assert made.get("key") == b"value"
