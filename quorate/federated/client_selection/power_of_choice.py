"""Power-of-choice: of some clients drawn by samples, select those with the highest losses; fast at first, but biased.

Source: Cho, Wang and Joshi, "Client selection in federated learning: convergence analysis and power-of-choice selection
strategies", arXiv 2010.01243, section 4. The losses are those of the last replies, as in its variant rpow-d, so that no
extra message is needed.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.federated.client_selection import ClientStatistics
from quorate.federated.client_selection.common.draw import draw, estimate_sample_counts


def power_of_choice(
    candidates: Sequence[int], count: int, rand: Rand, known: ClientStatistics, *, d: int = 30
) -> list[int]:
    """Draw `d` candidates with probabilities in proportion to their samples, and select those with the highest losses.

    Clients without a known loss come first; equal ones in the order in which they were drawn.

    Args:
        d: number of clients drawn; at least as many as are selected.

    Raises:
        RecipeError: if `d` is less than 1.
    """
    if d < 1:
        raise RecipeError(f"`d` is a number of clients, at least 1; got {d}", "d = 30")
    drawn = draw(candidates, estimate_sample_counts(candidates, known), max(d, count), rand)
    return sorted(sorted(drawn, key=lambda client: -known.losses.get(client, inf))[:count])


power_of_choice.selects_by = "losses"  # type: ignore[attr-defined]
