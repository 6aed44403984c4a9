"""Select at random among fast and unknown clients; if there are too few, add the fastest of the others.

This biases the model towards the data of fast clients; `fed_buff`, or `partial = true`, includes slow ones.

Source: Nishio and Yonetani, "Client selection for federated learning with heterogeneous resources in mobile edge",
ICC 2019: as many clients as can reply before a deadline.
"""

from __future__ import annotations

from collections.abc import Sequence

from quorate.core.cluster import Seconds
from quorate.core.prng import Rand
from quorate.federated.client_selection import ClientStatistics
from quorate.federated.client_selection.uniform import uniform


def by_speed(
    candidates: Sequence[int], count: int, rand: Rand, known: ClientStatistics, *, within: Seconds
) -> list[int]:
    """Select among clients whose last reply took no longer than `within` seconds.

    Args:
        within: maximum reply time of a fast client in seconds, e.g. the program's `deadline`.
    """
    fast = [client for client in candidates if known.seconds.get(client, 0.0) <= within]
    if len(fast) >= count:
        return uniform(fast, count, rand, known)
    slow = [client for client in candidates if known.seconds.get(client, 0.0) > within]
    return sorted([*fast, *sorted(slow, key=lambda client: (known.seconds[client], client))[: count - len(fast)]])
