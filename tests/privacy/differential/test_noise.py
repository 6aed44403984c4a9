import math

import numpy as np
import pytest
import torch
from scipy import stats

from quorate.core.errors import RecipeError
from quorate.privacy.differential.discrete_noise import add_discrete_gaussian, discrete_gaussian, part_deviation
from quorate.privacy.differential.noise import add_gaussian, grid
from quorate.privacy.differential.randomness import keyed_stream, normal
from quorate.privacy.differential.tree_noise import add_tree_noise, nodes, sensitivity

KEY = bytes(32)
ALPHA = 1e-3  # seeded: the tests fail always or never


def test_streams_are_repeatable_however_they_are_read():
    whole, parts = keyed_stream(KEY, "a", 1)(10_000), keyed_stream(KEY, "a", 1)
    assert b"".join(parts(count) for count in (1, 4095, 4097, 1807)) == whole
    assert keyed_stream(KEY, "a", 2)(100) != whole[:100] != keyed_stream(bytes(31) + b"1", "a", 1)(100)


def test_noise_is_normal():
    assert stats.kstest(normal(100_001, keyed_stream(KEY)), "norm").pvalue > ALPHA
    noise = torch.zeros(100_000)
    add_gaussian(noise, 3.0, keyed_stream(KEY, "b"))
    assert stats.kstest(noise.numpy() / 3, "norm").pvalue > ALPHA


def test_the_result_lies_on_one_grid_whatever_the_value():
    values = torch.rand(1000, dtype=torch.float64) * 1e3
    before = values.clone()
    add_gaussian(values, 0.3, keyed_stream(KEY))
    assert torch.equal(values / grid(0.3), (values / grid(0.3)).round())
    assert 0 < (values - before).abs().max() < 3
    add_gaussian(before, 0.0, keyed_stream(KEY))


@pytest.mark.integration
@pytest.mark.parametrize("deviation", [0.7, 4.0, 50.0])
def test_discrete_noise_has_the_probabilities_of_its_definition(deviation):
    drawn = discrete_gaussian(100_000, deviation, keyed_stream(KEY))
    edge = math.ceil(2.5 * deviation)
    support = np.arange(-20 * edge, 20 * edge + 1)
    weights = np.exp(-(support**2) / (2 * deviation**2))
    inside = np.abs(support) <= edge
    expected = np.append(weights[inside], weights[~inside].sum()) / weights.sum() * len(drawn)
    found = np.array([*((drawn == k).sum() for k in support[inside]), (np.abs(drawn) > edge).sum()])
    assert stats.chisquare(found, expected).pvalue > ALPHA


def test_the_parts_of_all_clients_add_up_to_the_noise_of_the_sum():
    """With three of them, the minimum; the sum wraps around as masked words do."""
    deviation = part_deviation(2.0, 1.0, 1000.0, 20_000, 3)
    total = torch.zeros(20_000, dtype=torch.int32)
    for client in range(3):
        add_discrete_gaussian(total, deviation, keyed_stream(KEY, client))
    assert total.double().std() == pytest.approx(2.0 * (1000 + math.sqrt(20_000) / 2), rel=0.02)
    near = torch.full((1000,), 127, dtype=torch.int8)
    add_discrete_gaussian(near, 5.0, keyed_stream(KEY))
    assert near.min() < 0


def test_noise_finer_than_the_integers_is_refused():
    with pytest.raises(RecipeError, match=r"0\.5[0-9]* units") as caught:
        part_deviation(0.1, 1.0, 10.0, 1, 4)
    assert "bits" in caught.value.hint


def test_tree_nodes_partition_the_previous_rounds():
    for rounds in range(70):
        covered = [round for start, stop in nodes(rounds) for round in range(start, stop)]
        assert covered == list(range(rounds))


def test_correlated_noise_adds_up_to_that_of_the_nodes():
    """The noise of all rounds together grows with the logarithm of their number."""
    total = torch.zeros(20_000, dtype=torch.float64)
    for round in range(8):
        add_tree_noise(total, round, 1.0, KEY)
        expected = math.sqrt(len(nodes(round + 1)))
        assert total.std() == pytest.approx(expected, rel=0.03)
        assert stats.kstest(total.numpy() / expected, "norm").pvalue > ALPHA


def slow_sensitivity(taken_part, rounds):
    square, size = 0, 1
    while size <= rounds:
        for start in range(0, rounds - size + 1, size):
            square += sum(start <= round < start + size for round in taken_part) ** 2
        size *= 2
    return math.sqrt(square)


@pytest.mark.parametrize("taken_part", [[0], [3], [6], [0, 1], [0, 4, 8], [2, 2, 5], range(9), []])
def test_the_sensitivity_of_the_tree_is_that_of_its_definition(taken_part):
    assert sensitivity(taken_part, 9) == pytest.approx(slow_sensitivity(list(taken_part), 9))
