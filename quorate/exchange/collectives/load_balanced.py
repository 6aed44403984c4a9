"""Each worker sums a share of the entries that fits its uplink and downlink, which [cluster] describes; else a ring.

It pays off if links are unequal, such as those of servers and home connections: in a ring, all workers send equally
many bytes, while here a slow one only sends its own tensor and receives the sum. Without latency, this saves at most
the share (n - 2) / (2 n - 2) of a ring's time. A ring is used unless it is predicted to take a tenth longer.

Source: Diskin et al., "Distributed Deep Learning in Open Collaborations", NeurIPS 2021, section 3.2.
"""

from __future__ import annotations

from collections.abc import Awaitable

from torch import Tensor

from quorate.core.cluster import Cluster
from quorate.core.group_node import GroupNode
from quorate.core.messages import size_in_bytes
from quorate.core.node import Node
from quorate.exchange.collectives import _streamed
from quorate.exchange.collectives._link_shares import plan
from quorate.exchange.collectives.ring import cost as cost  # on equal links
from quorate.exchange.collectives.ring import ring


def load_balanced(
    node: Node, tensor: Tensor, scale: float = 1.0, *, cluster: Cluster | None = None
) -> Awaitable[Tensor]:
    """All-reduce tensors (d,) with each worker's share matched to its links, or by a ring; see `Collective`.

    Args:
        cluster: the description of all workers' links, by their ranks in the run; None for equal links.
    """
    if cluster is None:
        return ring(node, tensor, scale)
    ranks = node.ranks if isinstance(node, GroupNode) else range(node.size)
    shares, pieces, _ = plan(cluster, ranks, size_in_bytes((tensor,)))
    if shares is None:
        return ring(node, tensor, scale)
    return _streamed.load_balanced(node, tensor, scale, shares=shares, pieces=pieces)


load_balanced.given = frozenset({"cluster"})  # type: ignore[attr-defined]  # no setting of recipes


def seconds(cluster: Cluster, n: int, size: float) -> float:
    """Return the predicted seconds of this all-reduce among the first n workers of a cluster.

    Args:
        size: bytes of the tensor.
    """
    return plan(cluster, range(n), size).seconds
