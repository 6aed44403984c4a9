"""The record of all that a server receives during one study."""

from dataclasses import dataclass, field
from typing import Any, NamedTuple


class Answered(NamedTuple):
    """A query for a statistic that all sites have answered.

    Args:
        statistic: The server's own copy of the statistic, which has no data.
        arguments: The server's arrays, by name.
        total: The arrays that were summed over the sites, by name.
        by_site: Each site's own arrays, by its number.
    """

    statistic: Any
    arguments: dict
    total: dict
    by_site: dict


class Reply(NamedTuple):
    """The part of a reply that no mask hides."""

    site: int
    kind: str
    numbers: dict
    tensors: dict


class Round(NamedTuple):
    """The model after a round. Its difference from the previous one is the weighted sum of the sites' updates."""

    parameters: Any
    loss: float
    metrics: dict


@dataclass
class Transcript:
    """All that a server has received, in order.

    Args:
        decisions: Each site's (state, reason) in answer to the offer.
        endings: Each site's (state, reason) after the study.
        questions: The different messages of each site in the agreement, with the descriptions of its columns.
        counts: (columns, summed counts) of each counting run of the agreement.
        features: The encoding of the columns, as agreed or as the recipe gives it.
        facts: (site, facts) of each handshake.
        replies: All replies, also to queries that another site has not answered.
        queries: The answered queries.
        rounds: The initial model of a training by gradients, and the model after each round.
        errors: (site, text) of each error that a site has reported in place of a reply.
        log: The server's log.
    """

    decisions: list = field(default_factory=list)
    endings: list = field(default_factory=list)
    questions: dict = field(default_factory=dict)
    counts: list = field(default_factory=list)
    features: list = field(default_factory=list)
    facts: list = field(default_factory=list)
    replies: list = field(default_factory=list)
    queries: list = field(default_factory=list)
    rounds: list = field(default_factory=list)
    errors: list = field(default_factory=list)
    log: list = field(default_factory=list)
