from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator

import pytest
from torch.distributed import TCPStore

from quorate.core.errors import QuorateError, RunError
from quorate.engines.elastic.membership import FAILURE_TIMEOUT, LEASE, Coordinator, Epoch, Membership, QuorumLost
from quorate.engines.elastic.store_client import Unreachable, connect

pytestmark = pytest.mark.torchft


@pytest.fixture
def coordinator() -> Iterator[Coordinator]:
    """A coordinator with a quorum of two workers."""
    made = Coordinator("127.0.0.1", minimum=2)
    made.store.set("first", "2")
    yield made
    made.close()


@pytest.fixture
def member(coordinator) -> Iterator[Callable[..., Membership]]:
    """Registers members, and closes them at the end."""
    made: list[Membership] = []

    def make(**settings) -> Membership:
        made.append(Membership(coordinator.address, **settings))
        return made[-1]

    yield make
    for each in made:
        each.close()


def rendezvous(*members: Membership, step: int = 0, patience: float = 20.0) -> list[Epoch | Exception]:
    """Let members take part in a rendezvous at the same time; return the result of each."""
    results: dict[int, Epoch | Exception] = {}

    def call(number: int, each: Membership) -> None:
        try:
            results[number] = each.rendezvous(step + number, patience, lambda waited: None)
        except RunError as error:
            results[number] = error

    threads = [threading.Thread(target=call, args=each) for each in enumerate(members)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return [results[number] for number in range(len(members))]


def complete_rendezvous(*members: Membership, step: int) -> list[Epoch]:
    """Repeat the rendezvous until all members are in: two of them may form an epoch before the third arrives."""
    for _ in range(15):
        epochs = rendezvous(*members, step=step, patience=4.0)
        if all(isinstance(epoch, Epoch) and len(epoch.members) == len(members) for epoch in epochs):
            return epochs
    raise AssertionError(f"not all members joined: {epochs}")


@pytest.mark.integration
def test_all_members_get_the_same_epoch_with_ranks_by_seniority(member):
    writer, joiner, first = member(batch=7), member(writes=False), member()
    epochs = complete_rendezvous(writer, joiner, first, step=5)
    assert [epoch.rank for epoch in epochs] == [0, 2, 1]
    assert len({epoch.key for epoch in epochs}) == 1
    assert len({epoch.members for epoch in epochs}) == 1
    assert [(each.name, each.batch, each.step) for each in epochs[0].members] == [
        (writer.name, 7, 5),
        (first.name, 0, 7),
        (joiner.name, 0, 6),
    ]
    again = rendezvous(writer, joiner, first)
    assert again[0].number == epochs[0].number
    assert again[0].stamp > epochs[0].stamp


@pytest.mark.integration
def test_a_member_without_heartbeats_is_excluded_after_the_timeout(member):
    members = [member() for _ in range(3)]
    before = rendezvous(*members)
    members[1].close()
    began = time.monotonic()
    after = rendezvous(members[0], members[2])
    assert time.monotonic() - began < FAILURE_TIMEOUT + 5
    assert [each.name for each in after[0].members] == [members[0].name, members[2].name]
    assert after[0].number > before[0].number


@pytest.mark.integration
def test_a_rendezvous_waits_for_a_live_member(member):
    members = [member() for _ in range(3)]
    rendezvous(*members)
    late = threading.Timer(2 * FAILURE_TIMEOUT, lambda: members[1].rendezvous(0, 20.0, lambda waited: None))
    late.start()
    assert all(epoch.size == 3 for epoch in rendezvous(members[0], members[2]))
    late.join()


@pytest.mark.integration
def test_fewer_than_the_quorum_do_not_continue(member):
    (error,) = rendezvous(member(), patience=1.5)
    assert isinstance(error, QuorumLost)
    assert "there were fewer than 2 workers, the minimum of this run" in str(error)


@pytest.mark.integration
def test_a_lease_ends_before_the_lighthouse_counts_the_member_as_failed(coordinator, member):
    assert LEASE < FAILURE_TIMEOUT
    lone = member()
    time.sleep(0.3)
    lone.require_lease()
    assert lone.silence < LEASE
    lone.close()
    time.sleep(LEASE)
    with pytest.raises(Unreachable, match=rf"the coordinator of the elastic run at {coordinator.address}"):
        lone.require_lease(patience=LEASE)


def test_a_coordinator_that_has_ended_is_named():
    coordinator = Coordinator("127.0.0.1", minimum=1)
    address = coordinator.address
    connect(address).set("a", "b")
    coordinator.close()
    del coordinator
    with pytest.raises(Unreachable, match=rf"the coordinator of the elastic run at {address} has ended"):
        connect(address)


@pytest.mark.integration
def test_a_lost_dns_query_does_not_make_the_coordinator_unreachable(coordinator, monkeypatch):
    def open_store_late(*arguments, **settings):
        time.sleep(5)  # the default `timeout` of resolv.conf(5)
        return TCPStore(*arguments, **settings)

    monkeypatch.setattr("quorate.engines.elastic.store_client.TCPStore", open_store_late)
    assert connect(coordinator.address).get("first") == b"2"


@pytest.mark.parametrize("address", ["", "host", "host:", ":1", "host:0", "host:99999", "host:-1"])
def test_an_invalid_address_is_refused(address):
    with pytest.raises(QuorateError, match=f"`{address}` is not the address of an elastic run\nhint: HOST:PORT"):
        connect(address)


def test_an_address_of_another_machine_can_not_be_listened_on():
    with pytest.raises(RunError, match=r"can't listen at `192.0.2.1`: .*\nhint: give an address of this machine"):
        Coordinator("192.0.2.1", minimum=1)
