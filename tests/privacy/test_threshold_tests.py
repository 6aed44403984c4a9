"""Threshold tests give the verdicts of plain sums, and nothing else."""

import itertools

import numpy as np
import pytest
from scipy import stats

from quorate.privacy import threshold_tests

KEY = b"key of the sites"


def encode(counts, least, steps, is_required=True, key=KEY):
    """Return each site's message, given the counts (tests, sites)."""
    tests, sites = counts.shape
    slots = threshold_tests.compute_message_shape(tests, steps, sites)[1]
    required = np.broadcast_to(is_required, counts.shape)
    parts = [threshold_tests.Counts(counts[:, site], least, required[:, site]) for site in range(sites)]
    return [threshold_tests.encode_counts(own, steps, slots, key, site, sites) for site, own in enumerate(parts)]


def list_counts(values):
    return np.array(list(itertools.product(values, repeat=3)))


@pytest.mark.parametrize("least", [1, 2, 5, 10])
def test_a_test_passes_if_the_plain_sum_reaches_the_threshold(least):
    counts = list_counts([0, 1, 2, 4, 5, 9, 1000])
    passed, _ = threshold_tests.decode_verdicts(encode(counts, least, 10))
    assert passed.tolist() == (counts.sum(axis=1) >= least).tolist()


def test_a_threshold_above_the_steps_never_passes_a_smaller_sum():
    counts = list_counts([0, 2, 8, 11, 24, 30])
    passed, _ = threshold_tests.decode_verdicts(encode(counts, 25, 10))
    assert not passed[counts.sum(axis=1) < 25].any()
    assert passed[counts.sum(axis=1) >= 33].all()


def test_sites_are_counted_and_one_objection_fails_a_test():
    flags = list_counts([0, 1])
    assert threshold_tests.decode_verdicts(encode(flags, 3, 1))[0].tolist() == flags.all(axis=1).tolist()
    passed, _ = threshold_tests.decode_verdicts(encode(0 * flags, 1, 0, flags == 1))
    assert passed.tolist() == (~flags.any(axis=1)).tolist()


@pytest.mark.parametrize(("last", "is_valid"), [(2, True), (1, False)])
def test_the_proof_is_valid_only_if_all_tests_pass(last, is_valid):
    _, proof = threshold_tests.decode_verdicts(encode(np.array([[9, 9, 9], [1, 2, last]]), 5, 10))
    assert np.array_equal(proof, threshold_tests.compute_proof(KEY, 2)) == is_valid
    assert not np.array_equal(proof, threshold_tests.compute_proof(b"another key", 2))


@pytest.mark.parametrize("count", [0, 1, 4])
def test_messages_of_a_failed_test_and_their_sum_are_uniform(count):
    prime = 2**26 - 5
    messages = np.array(encode(np.tile([0, count, 0], (100, 1)), 5, 10)) % prime
    for numbers in (*messages, messages.sum(axis=0) % prime):
        assert stats.kstest(numbers.ravel() / prime, "uniform").pvalue > 0.001
