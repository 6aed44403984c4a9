"""Each worker sums a share of the entries that fits its uplink and downlink, as described in [cluster] or measured.

It pays off if links are unequal, such as those of servers and home connections: in a ring, all workers send equally
many bytes, while here a slow one only sends its own tensor and receives the sum. Without latency, this saves at most
the share (n - 2) / (2 n - 2) of a ring's time. If the links are described, and all workers accept connections and
compute gradients, a ring is used unless it is predicted to take a tenth longer.

Source: Diskin et al., "Distributed Deep Learning in Open Collaborations", NeurIPS 2021, section 3.2.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Annotated, Any, Literal

from torch import Tensor

from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.core.group_node import GroupNode, format_ranks
from quorate.core.messages import size_in_bytes
from quorate.core.node import Node
from quorate.core.registry import ADDED
from quorate.exchange.collectives.common import streamed
from quorate.exchange.collectives.common.link_shares import describe_links, plan, plan_shares
from quorate.exchange.collectives.ring import cost as cost  # on equal links
from quorate.exchange.collectives.ring import ring


def load_balanced(
    node: Node,
    tensor: Tensor,
    scale: float = 1.0,
    *,
    cluster: Cluster | None = None,
    links: Annotated[Literal["described", "measured"], ADDED] = "described",
    closed: Annotated[tuple[int, ...], ADDED] = (),
    senders: int | None = None,
    on_links: Callable[[list[Any]], None] | None = None,
) -> Awaitable[Tensor]:
    """All-reduce tensors (d,) with each worker's share matched to its links, or by a ring; see `Collective`.

    Args:
        cluster: the description of all workers' links, by their ranks in the run; None for equal links.
        links: "described": the speeds are those of [cluster]; "measured": the workers measure them before the first
            sum. The sum does not depend on what they measure.
        closed: ranks that accept no connections, as behind a firewall. They get no share to sum.
        senders: the number of workers whose tensors are summed, which are the first ones; None for all. The others
            only sum their shares, and don't get the result.
        on_links: a callback that the first worker calls once, with each worker's measured link and share.
    """
    ranks = node.ranks if isinstance(node, GroupNode) else range(node.size)
    size = size_in_bytes((tensor,))
    if node.size == 1:
        return ring(node, tensor, scale)
    if links == "measured":
        from quorate.exchange.collectives.common.measured_links import sum_by_measured_links

        return sum_by_measured_links(node, tensor, scale, ranks, _find_closed(closed, ranks), senders, on_links)
    if closed or senders:
        described = describe_links(cluster or Cluster(), ranks)
        shares, pieces, _ = plan_shares(described, size, _find_closed(closed, ranks), senders)
    elif cluster is not None:
        shares, pieces, _ = plan(cluster, ranks, size)
    else:
        shares, pieces = None, 1
    if shares is None:
        return ring(node, tensor, scale)
    return streamed.load_balanced(node, tensor, scale, shares=shares, pieces=pieces, senders=senders)


load_balanced.given = frozenset({"cluster", "senders", "on_links"})  # type: ignore[attr-defined]  # not set by recipes


def _find_closed(closed: Collection[int], ranks: Sequence[int]) -> frozenset[int]:
    """Return the places of the closed workers among a group's ranks."""
    places = frozenset(place for place, rank in enumerate(ranks) if rank in closed)
    if len(places) == len(ranks):
        raise RecipeError(
            f"the ranks {format_ranks(ranks)} average among themselves, but all are `closed`, so none of them can sum",
            "give one of these ranks to a machine that accepts connections",
        )
    return places


def seconds(cluster: Cluster, n: int, size: float, *, links: str = "described", closed: Collection[int] = ()) -> float:
    """Return the predicted seconds of this all-reduce among the first n workers of a cluster, without a measurement.

    Args:
        size: bytes of the tensor.
    """
    if closed or links == "measured":
        return plan_shares(describe_links(cluster, range(n)), size, closed).seconds
    return plan(cluster, range(n), size).seconds
