"""Carries the queries of `quorate.statistics` between a federation's server and its sites.

`catalog.build_statistics` lists what a recipe allows the server to ask. `rounds.StatisticsRounds` is the server's half,
and `site.SiteStatistics` that of a client. This file names the kinds of their requests.
"""

from __future__ import annotations

QUERY = "query:"
"""The prefix of the kinds of requests that ask for a statistic."""
MASKS = "masks:"
"""The prefix of the kinds of requests by which sites agree on the masks of a sum, and remove them."""
COUNTS_ROWS = "counts rows"
"""The fact by which a site with rules says that it does not know which rows belong to one person."""


def is_query(kind: str) -> bool:
    """Return whether a kind of request asks for a statistic."""
    return kind.startswith(QUERY)


def is_study_request(kind: str) -> bool:
    """Return whether a kind of request asks for a statistic, or for the masks of a statistic's sum."""
    return kind.startswith((QUERY, MASKS))
