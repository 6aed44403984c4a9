"""Finds the cheapest assignment of any graph's operations to tiers by a minimum cut; data only flow to later tiers.

An operation has a cost on each tier, and sending its output over a link has a cost, which is paid once however many
operations beyond the link need it.

Source: Hu, Bao, Wang and Liu, "Dynamic adaptive DNN surgery for inference acceleration on the edge", INFOCOM 2019,
for two tiers; Ishikawa, "Exact optimization for Markov random fields with convex priors", IEEE TPAMI 2003, for more: a
chain of edges for each operation, of which a cut takes one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Mapping
from dataclasses import dataclass, replace
from math import inf, isfinite
from typing import Any

_UNIT = 1 << 50  # the sum of all finite costs as an integer: cuts of integers are exact


@dataclass(frozen=True)
class Operation:
    """A node of the computation graph, which has to run on one of the tiers 0 to k - 1.

    Args:
        costs: (k,), cost on each tier; infinity where it is impossible.
        sending: (k - 1,), cost of sending the output over the link from each tier to the next.
        inputs: the operations whose outputs it takes.
    """

    costs: tuple[float, ...]
    sending: tuple[float, ...]
    inputs: tuple[str, ...] = ()


def total_cost(operations: Mapping[str, Operation], tiers: Mapping[str, int]) -> float:
    """Return the cost of an assignment of operations to tiers; infinity if an output would go to an earlier tier."""
    cost, farthest = 0.0, dict(tiers)
    for name, operation in operations.items():
        cost += operation.costs[tiers[name]]
        for each in operation.inputs:
            if tiers[each] > tiers[name]:
                return inf
            farthest[each] = max(farthest[each], tiers[name])
    return cost + sum(sum(operations[name].sending[tiers[name] : last]) for name, last in farthest.items())


def cheapest_assignment(operations: Mapping[str, Operation]) -> dict[str, int]:
    """Return the tier of each operation in the assignment with the lowest total cost.

    Args:
        operations: the operations by name, in topological order.
    """
    merged, members = _merge_operations(operations)
    found = _solve_minimum_cut(merged)
    return {name: found[kept] for kept, its in members.items() for name in its}


def _merge_operations(operations: Mapping[str, Operation]) -> tuple[dict[str, Operation], dict[str, list[str]]]:
    """Merge each operation into its only consumer if a cut between the two can't be the cheapest.

    That is the case if the operation costs no more on later tiers, and sending its only input is no more expensive than
    sending its output: the cut may then as well be before it. Returns the merged operations, and the original names in
    each.
    """
    left, members = dict(operations), {name: [name] for name in operations}
    uses = Counter(each for operation in operations.values() for each in operation.inputs)
    for name, operation in operations.items():
        for each in dict.fromkeys(operation.inputs):
            (*others,) = left[each].inputs
            if uses[each] != 1 or len(others) != 1 or uses[others[0]] != 1:
                continue
            falls = all(later <= cost for cost, later in zip(left[each].costs, left[each].costs[1:], strict=False))
            if not falls or any(a > b for a, b in zip(left[others[0]].sending, left[each].sending, strict=True)):
                continue
            costs = tuple(a + b for a, b in zip(left[each].costs, left[name].costs, strict=True))
            inputs = tuple(others[0] if old == each else old for old in left[name].inputs)
            left[name] = replace(left[name], costs=costs, inputs=inputs)
            members[name] = members.pop(each) + members[name]
            del left[each]
    return left, members


def _solve_minimum_cut(operations: Mapping[str, Operation]) -> dict[str, int]:
    """Return the cheapest tier of each operation, from a minimum cut of the layered flow graph."""
    import networkx  # which takes some tenths of a second

    tiers = max(len(operation.costs) for operation in operations.values())
    if tiers == 1:
        return dict.fromkeys(operations, 0)
    every = [cost for each in operations.values() for cost in (*each.costs, *each.sending) if isfinite(cost)]
    scale = _UNIT / (sum(every) or 1.0)

    def capacity(cost: float) -> dict[str, int]:
        """Return networkx's edge attributes for a cost: a scaled integer capacity, or none if the cost is infinite."""
        return {"capacity": round(cost * scale)} if isfinite(cost) else {}  # without one, an edge is never cut

    graph, start, end = networkx.DiGraph(), "start", "end"
    for name, operation in operations.items():
        chain: list[Hashable] = [start, *((name, link) for link in range(tiers - 1)), end]
        for tier, cost in enumerate(operation.costs):
            graph.add_edge(chain[tier], chain[tier + 1], **capacity(cost))
        for tier in range(1, tiers - 1):
            graph.add_edge(chain[tier + 1], chain[tier])  # so that exactly one edge of the chain is cut
        for each in dict.fromkeys(operation.inputs):
            for link, cost in enumerate(operations[each].sending):
                graph.add_edge((each, link, "sent"), (each, link), **capacity(cost))
                graph.add_edge((name, link), (each, link, "sent"))
                graph.add_edge((each, link), (name, link))  # no way back
    side: Any
    _, (side, _) = networkx.minimum_cut(graph, start, end)
    return {name: sum((name, link) in side for link in range(tiers - 1)) for name in operations}
