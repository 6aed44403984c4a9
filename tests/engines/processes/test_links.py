from __future__ import annotations

import itertools
import json
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from torch.distributed import HashStore

from quorate.engines.processes import links
from quorate.engines.processes.links import BrokenLink, Endpoint, Links, largest_group, require_valid


@pytest.fixture
def make(monkeypatch) -> Iterator[Callable[[str], Links]]:
    """Make workers on loopback that share a store."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    store, made = HashStore(), []

    def make(name: str, log: Callable[[str], None] = print) -> Links:
        made.append(Links(store, name, f"host-{name}", log))
        return made[-1]

    make.store = store  # type: ignore[attr-defined]
    yield make
    for each in made:
        each.close()


@pytest.fixture
def firewall(monkeypatch) -> set[str]:
    """Addresses to which no connection is possible."""
    closed, connect = set[str](), links._try_connect
    monkeypatch.setattr(
        links,
        "_try_connect",
        lambda address, timeout: "timed out" if address in closed else connect(address, timeout),
    )
    return closed


def by_address(workers: list[Links]) -> list[Links]:
    return sorted(workers, key=lambda each: links._address_order(each.own.address))


def reported(workers: list[Links], key: str) -> list[list[BrokenLink]]:
    """Let all workers test their connections at once."""
    members = [each.own for each in workers]
    with ThreadPoolExecutor(len(workers)) as threads:
        return list(threads.map(lambda each: each.find_broken_links(key, members, lambda: None), workers))


def test_the_larger_address_connects_as_in_gloo():
    low, high = Endpoint("a", "a", "10.0.0.9:2000"), Endpoint("b", "b", "10.0.0.10:1000")
    assert high.connects_to(low)
    assert not low.connects_to(high)
    assert Endpoint("c", "c", "10.0.0.9:10000").connects_to(low)  # as numbers, not as texts


@pytest.mark.parametrize("address", ["", "host:1", "10.0.0.1", "10.0.0.1:x", ":1"])
def test_a_forged_address_is_refused(address):
    with pytest.raises(ValueError, match=r".+"):
        require_valid(address)


def test_the_largest_group_is_that_of_a_search_through_all_groups():
    size = 5
    pairs = list(itertools.combinations(range(size), 2))
    for broken in itertools.chain.from_iterable(itertools.combinations(pairs, count) for count in range(4)):
        groups = (group for count in range(size + 1) for group in itertools.combinations(range(size), count))
        complete = [group for group in groups if not set(itertools.combinations(group, 2)) & set(broken)]
        assert largest_group(size, broken) == list(min(complete, key=lambda group: (-len(group), group)))


@pytest.mark.integration
def test_all_members_know_which_connections_fail(make, firewall):
    workers = by_address([make(name) for name in "abc"])
    assert reported(workers, "epoch") == [[], [], []]
    low, _, high = workers
    firewall.add(low.own.address)
    low_to_others = [BrokenLink(each.own, low.own, "timed out") for each in workers[1:]]
    assert reported(workers, "next epoch") == [low_to_others] * 3
    assert (
        str(low_to_others[1]) == f"{high.own.host} (127.0.0.1) can't connect to {low.own.host} (127.0.0.1): timed out"
    )


@pytest.mark.integration
def test_a_broken_connection_is_found_while_all_wait(make, firewall):
    low, high = by_address([make(name) for name in "ab"])
    members, reported, told = [low.own, high.own], [], threading.Event()

    def report(reason: str) -> None:
        reported.append(reason)
        told.set()

    low.test_while_busy(members, report)  # it makes no connection
    firewall.add(low.own.address)
    high.test_while_busy(members, report)
    assert told.wait(20)
    assert reported == [str(BrokenLink(high.own, low.own, "timed out"))]


@pytest.mark.integration
def test_members_stop_to_wait_when_the_epoch_ends(make):
    class Ended(Exception): ...

    def end() -> None:
        raise Ended

    alone = make("a")
    with pytest.raises(Ended):
        alone.find_broken_links("epoch", [alone.own, Endpoint("b", "b", "127.0.0.1:1")], end)


@pytest.mark.integration
@pytest.mark.parametrize("newcomer_connects", [True, False])
def test_both_sides_know_why_a_newcomer_is_left_out(make, firewall, newcomer_connects):
    logged, told = [], threading.Event()

    def log(text: str) -> None:
        logged.append(text)
        told.set()

    workers = by_address([make(name, log) for name in "ab"])
    member, newcomer = workers if newcomer_connects else workers[::-1]
    assert newcomer.find_broken_links_to([member.own]) == []
    firewall.add(workers[0].own.address)
    (link,) = newcomer.find_broken_links_to([member.own])
    assert {link.source, link.target} == {member.own, newcomer.own}
    assert told.wait(20)
    assert logged == [
        f"{link}\nthe run continues without {newcomer.own.name} until they can connect: allow TCP connections between"
        " these machines, on all ports"
    ]


@pytest.mark.integration
def test_forged_requests_of_newcomers_have_no_effect(make):
    member, newcomer = by_address([make(name) for name in "ab"])[::-1]  # the member connects
    for forged in ("", "3", "{}", json.dumps({"endpoint": {"name": "x"}, "members": [member.own.name]})):
        make.store.set(f"newcomer/{make.store.add('newcomers', 1)}", forged)
    make.store.add("newcomers", 1)  # this one was killed before it wrote its request
    assert newcomer.find_broken_links_to([member.own]) == []
    assert make.store.check([f"newcomer/6/{member.own.name}"])


def test_a_refused_connection_has_a_reason():
    with socket.socket() as bound:  # without listening
        bound.bind(("127.0.0.1", 0))
        assert links._try_connect(f"127.0.0.1:{bound.getsockname()[1]}", 1.0) == "Connection refused"
