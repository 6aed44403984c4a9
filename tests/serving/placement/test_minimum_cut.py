"""A minimum cut finds the cheapest places, as trying all of them does."""

from __future__ import annotations

import random
from itertools import product
from math import inf

import pytest

from quorate.serving.placement.minimum_cut import Operation, cheapest_assignment, total_cost


def random_graph(generator, tiers):
    """Return operations with one to two inputs each, of which the first is on the first tier."""
    found = {"0": Operation((0.0, *[inf] * (tiers - 1)), tuple(generator.uniform(0, 2) for _ in range(tiers - 1)))}
    for number in range(1, generator.randint(3, 7)):
        count = min(number, generator.choice((1, 1, 2)))
        inputs = [str(each) for each in generator.sample(range(max(0, number - 3), number), count)]
        costs = [generator.uniform(0, 3) for _ in range(tiers)]
        if generator.random() < 0.5:  # so that some operations can be joined
            costs.sort(reverse=True)
        sending = [generator.uniform(0, 2) for _ in range(tiers - 1)]
        found[f"{number}"] = Operation(tuple(costs), tuple(sending), tuple(inputs))
    return found


@pytest.mark.integration
@pytest.mark.parametrize("tiers", [1, 2, 3])
def test_minimum_cut_equals_exhaustive_search(tiers):
    generator = random.Random(tiers)
    for _ in range(100):
        graph = random_graph(generator, tiers)
        ways = product(range(tiers), repeat=len(graph))
        least = min(total_cost(graph, dict(zip(graph, places, strict=True))) for places in ways)
        assert total_cost(graph, cheapest_assignment(graph)) == pytest.approx(least, abs=1e-9)


def test_an_output_is_sent_once_to_all_who_need_it():
    graph = {
        "input": Operation((0.0, inf), (1.0,)),
        "left": Operation((5.0, 0.0), (9.0,), ("input",)),
        "right": Operation((5.0, 0.0), (9.0,), ("input",)),
        "sum": Operation((5.0, 0.0), (9.0,), ("left", "right")),
    }
    places = cheapest_assignment(graph)
    assert places == {"input": 0, "left": 1, "right": 1, "sum": 1}
    assert total_cost(graph, places) == 1.0
    assert total_cost(graph, places | {"sum": 0}) == inf
