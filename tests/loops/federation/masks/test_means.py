from __future__ import annotations

import pytest
import torch

from quorate.loops.federation.masks.means import Means
from quorate.loops.federation.masks.words import (
    encode_numbers,
)
from quorate.programs.rounds.messages import (
    MOST_VALUES,
    InvalidMessage,
)
from tests.loops.federation.masks.parts import (
    PlainUnmasking,
    finish,
)


class Server:
    def __init__(self, workers):
        self.unmasking = PlainUnmasking(workers)
        self.unmasking.renew_committee()
        self.means = Means(self.unmasking)

    def add(self, values, name="~loss", age=0):
        for worker, value in values.items():
            number = torch.tensor([self.unmasking.committee.number - age])
            words = encode_numbers(torch.tensor(value).view(-1))
            self.means.add(worker, name, {name: (number, words, self.unmasking.make_envelope(worker))})
            words.zero_()  # the server keeps no view of a packet

    def open(self, is_final=False):
        return {name: each.tolist() for name, each in finish(self.means.open(is_final)).items()}


def test_each_name_has_its_own_mean_once():
    server = Server(3)
    assert server.open() == {}
    server.add({1: 1, 2: 2, 3: 9})
    server.add({1: 0, 2: 0.25, 3: 0.5}, "skew")
    assert server.means.list_logged() == {"loss"}
    assert server.open() == {"~loss": [4], "skew": [0.25]}
    assert [subject for subject, _ in server.unmasking.asked] == [b"~loss", b"skew"]
    assert server.open(is_final=True) == {}


def test_a_mean_waits_for_all_workers_until_one_sends_again_or_the_run_ends():
    server = Server(4)
    server.add({1: 1, 2: 2, 3: 9})
    assert server.open() == {}
    server.add({2: 5})
    assert server.open() == {"~loss": [5]}
    server.add({1: 1, 2: 2, 4: 3})
    assert server.open() == {}
    assert server.open(is_final=True) == {"~loss": [2]}


def test_an_overdue_mean_of_two_waits_for_a_third_worker():
    server = Server(4)
    server.add({1: 1, 2: 2})
    server.add({1: 4})
    assert server.open(is_final=True) == {}
    server.add({3: 3})
    assert server.open() == {"~loss": [3]}


def test_uploads_for_an_earlier_committee_are_dropped():
    server = Server(3)
    server.add({1: 100})
    server.unmasking.set_workers([2, 3, 4])
    server.unmasking.renew_committee()
    server.add({2: 1, 3: 2, 4: 6})
    server.add({4: 100}, age=1)
    assert server.open() == {"~loss": [3]}


def test_a_mean_is_opened_by_the_committee_of_its_uploads():
    server = Server(3)
    first = server.unmasking.committee
    server.add({1: 1, 2: 2, 3: 9})
    server.unmasking.set_workers([2, 3, 4])
    server.unmasking.renew_committee()
    server.open(is_final=True)
    assert server.unmasking.asked == [(b"~loss", first)]


def test_a_mean_counts_only_the_uploads_that_were_opened():
    server = Server(4)
    server.unmasking.invalid = {2}
    server.add({1: 1, 2: 100, 3: 2, 4: 6})
    assert server.open() == {"~loss": [3]}
    server.unmasking.failure = "no holder replies"
    server.add({1: 1, 2: 100, 3: 2, 4: 6})
    assert server.open() == {}


def test_the_number_of_waiting_names_is_limited():
    server = Server(3)
    most = MOST_VALUES + 1  # with the skew
    for number in range(most + 1):
        server.add({1: 1}, f"~{number}")
    assert len(server.means.list_logged()) == most
    server.add({2: 2, 3: 6}, "~0")
    assert server.open() == {"~0": [3]}


def test_without_a_committee_uploads_are_only_checked():
    means = Means(PlainUnmasking(2))
    means.add(1, "~loss", {"~loss": (torch.tensor([1]),)})
    assert not means.list_logged()
    for name, message in {"other": (torch.tensor([1]),), "~loss": ()}.items():
        with pytest.raises(InvalidMessage, match="unexpected tensor"):
            means.add(1, name, {name: message})
