from __future__ import annotations

import itertools
import math

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.federated.batch_shares import BatchShares

BATCH = 1024


class Steps:
    """Clients that compute at their own speed, and the steps that they complete.

    Args:
        seconds: per sample, of each client; inf: it never replies.
        overhead: seconds of each request besides.
    """

    def __init__(self, seconds: list[float], overhead: float = 0.0, batch: int = BATCH) -> None:
        self.seconds, self.overhead, self.batch = list(seconds), overhead, batch
        self.shares, self.due = BatchShares(len(seconds), batch, 16), dict[int, tuple[float, int]]()
        self.now, self.held = 0.0, 0

    def step(self) -> tuple[float, list[int]]:
        """Complete a step; return its seconds, and the samples of its replies."""
        began, found, self.held = self.now, [], 0
        self.shares.begin(self.free())
        while sum(found) < self.batch:
            for client, samples in self.shares.divide(self.free(), sum(found), self.now).items():
                self.shares.record_request(client, samples, self.now)
                self.due[client] = self.now + self.overhead + samples * self.seconds[client], samples
            first = min(self.due, key=lambda each: self.due[each])
            if self.due[first][0] > (overdue := self.shares.next_due(self.now)):
                self.now = overdue
                continue
            self.now, samples = self.due.pop(first)
            self.shares.record_reply(first, self.now)
            found.append(samples)
        return self.now - began, found

    def free(self) -> list[int]:
        return [client for client in range(len(self.seconds)) if client not in self.due]


def test_the_first_request_of_a_client_is_a_micro_batch():
    shares = BatchShares(3, BATCH, 16)
    assert shares.divide([0, 2], 0, 0.0) == {0: 16, 2: 16}


def test_request_size_of_a_new_client_grows_gradually():
    shares = BatchShares(1, BATCH, 16)
    now, counts = 0.0, []
    for _ in range(4):
        (samples,) = shares.divide([0], 0, now).values()
        shares.record_request(0, samples, now)
        now += 0.01 * samples
        shares.record_reply(0, now)
        counts.append(samples)
    assert counts[0] == 16
    assert all(later <= 4 * earlier for earlier, later in itertools.pairwise(counts))
    assert counts[-1] > 100


@settings(max_examples=15, deadline=None)
@given(st.lists(st.floats(0.005, 0.04), min_size=1, max_size=12), st.sampled_from([0.0, 0.1]))
def test_step_time_is_near_the_ideal_without_idle_time(seconds, overhead):
    steps = Steps(seconds, overhead)
    for _ in range(8):
        steps.step()
    steps.shares.waited = steps.shares.worked = 0.0
    times, found = zip(*(steps.step() for _ in range(8)), strict=True)
    ideal = BATCH / sum(1 / each for each in seconds) + overhead
    assert sum(times) / 8 < 1.15 * ideal
    assert all(sum(samples) < 1.3 * BATCH for samples in found)
    assert steps.shares.waited < 0.15 * steps.shares.worked


def test_the_samples_of_a_lost_client_are_computed_by_the_others():
    steps = Steps([0.01] * 5)
    usual = [steps.step()[0] for _ in range(6)][-1]
    steps.seconds[2] = math.inf
    assert steps.step()[0] < 2 * usual
    assert max(steps.step()[0] for _ in range(5)) < 1.5 * usual


def test_restored_state_gives_the_same_batch_division():
    steps = Steps([0.01, 0.02, 0.03])
    for _ in range(4):
        steps.step()
    again = BatchShares(3, BATCH, 16)
    again.load(steps.shares.state())
    for shares in (again, steps.shares):
        shares.begin(steps.free())
    assert again.divide(steps.free(), 0, steps.now) == steps.shares.divide(steps.free(), 0, steps.now)
    assert again.working == steps.shares.working


@pytest.mark.parametrize("batch", [16, 17, 100])
def test_a_single_client_computes_the_batch_and_no_more(batch):
    steps = Steps([0.01], batch=batch)
    steps.step()
    assert steps.step() == (pytest.approx(batch * 0.01), [batch])
