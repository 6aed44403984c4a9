from __future__ import annotations

from types import SimpleNamespace

import pytest
from torch.distributed import HashStore, PrefixStore, TCPStore

from quorate.engines.processes import gloo_interface


def choose(monkeypatch, store, rank, network, routes, **variables):
    """Return gloo's interface on one of two ranks, given the interface towards each address."""
    monkeypatch.setattr(gloo_interface, "os", SimpleNamespace(environ=variables))
    monkeypatch.setattr(gloo_interface, "identify_network", lambda: network)
    monkeypatch.setattr(gloo_interface, "interface_towards", routes.get)
    monkeypatch.setattr(gloo_interface, "interface_address", lambda interface: f"address-of-{rank}")
    gloo_interface.choose_interface_beside_nccl(rank, 2, store, 0.05)
    return variables.get("GLOO_SOCKET_IFNAME")


@pytest.mark.parametrize(("given", "used"), [({}, "eth1"), ({"GLOO_SOCKET_IFNAME": "ib0"}, "ib0")])
def test_a_machine_whose_name_is_loopback_listens_on_its_route_to_another(monkeypatch, given, used):
    store = HashStore()
    assert choose(monkeypatch, store, 1, "b", {"first": "eth1"}, MASTER_ADDR="first", **given) == used
    routes = {"first": "lo", "address-of-1": "eth2", gloo_interface._ANYWHERE: "eth0"}
    assert choose(monkeypatch, store, 0, "a", routes, MASTER_ADDR="first") == "eth2"


@pytest.mark.parametrize(("network", "used"), [("a", None), ("b", "eth0")])
def test_ranks_that_all_see_loopback_use_the_default_route_between_machines(monkeypatch, network, used):
    store = HashStore()
    routes = {"first": "lo", gloo_interface._ANYWHERE: "eth0"}
    with pytest.raises(RuntimeError, match="not all ranks have answered"):
        choose(monkeypatch, store, 1, network, routes, MASTER_ADDR="first")
    assert choose(monkeypatch, store, 0, "a", routes, MASTER_ADDR="first") == used


def test_the_first_machine_is_known_from_the_store_without_variables(monkeypatch):
    store = PrefixStore("a", PrefixStore("b", TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)))
    assert choose(monkeypatch, store, 1, "b", {"127.0.0.1": "eth1"}) == "eth1"
