"""The one-peer exponential graph: in step t, every worker sends to the rank 2^(t mod ceil(log2 n)) after its own.

One message per worker and step. The matrix of every step is not symmetric, but doubly stochastic. If the number of
workers is a power of two, any log2(n) consecutive steps give all workers the exact mean. With other numbers they only
reduce the distance from it, by the factor max of |sin(pi 2^tau j / n) / (2^tau sin(pi j / n))|, j = 1 .. n - 1, with
tau = ceil(log2 n).

Source: Ying et al., "Exponential graph is provably efficient for decentralized deep training", NeurIPS 2021, section 4
(periodic exact averaging), with the direction of the edges reversed, as in Assran et al., "Stochastic gradient push for
distributed deep learning", ICML 2019, appendix A.
"""

from __future__ import annotations

from quorate.exchange.topologies import Neighbors, periodic, regular


def steps_to_all(size: int) -> int:
    """Return the topology's period in steps: ceil(log2(size)), at least 1."""
    return max(1, (size - 1).bit_length())


@periodic(steps_to_all)
def one_peer_exponential(rank: int, size: int, step: int) -> Neighbors:
    """Return the worker that this one receives from in a step and itself, with equal weights."""
    return regular(rank, [(rank - (1 << step % steps_to_all(size))) % size])
