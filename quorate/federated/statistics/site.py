"""A client's half of a study: it answers the queries that its own recipe allows, and helps to mask their sums."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import numpy as np

from quorate.core.errors import RunError
from quorate.core.messages import Message
from quorate.federated import InMemoryReply, Request
from quorate.federated.member_cards import exchange_cards
from quorate.federated.statistics import MASKS, is_query
from quorate.federated.statistics.messages import CLEAR, MASKED, MAY_LEAVE, SITES, WITHHELD, Format, Reason, Sums
from quorate.privacy.secure_aggregation import MEMBERS, Participant
from quorate.statistics import Arrays, Contribution, Site, Statistic
from quorate.statistics.disclosure.answers.metric_reports import needs_approval

OnContribution = Callable[[Statistic, Contribution], None]
"""Is called with each answer that a client has computed, before it is encoded."""


class SiteStatistics:
    """The statistics of a recipe, as all its clients compute them.

    Args:
        statistics: The statistics returned by `build_statistics`.
    """

    def __init__(self, statistics: Sequence[Statistic], sums: Sums) -> None:
        self.statistics, self.sums = statistics, sums
        self._formats = {(format := Format(each, sums)).kind: format for each in statistics}

    def describe_request(self, kind: str) -> Mapping[str, Message]:
        """Return the shapes of a request of a study.

        Raises:
            RunError: If the recipe has no such requests.
        """
        if is_query(kind):
            return self._find_format(kind).describe_request()
        return self.sums.describe_request(kind.removeprefix(MASKS))

    def describe_reply(self, kind: str) -> Mapping[str, Message]:
        """Return the largest tensors that a reply to a request of a study may have."""
        if is_query(kind):
            return self._find_format(kind).describe_reply()
        return self.sums.describe_reply(kind.removeprefix(MASKS))

    def answer(
        self, request: Request, site: Site, own: Callable[[], Participant], on_contribution: OnContribution
    ) -> InMemoryReply:
        """Answer a query. With secure aggregation, the site's part of the sum is masked or not sent.

        Args:
            own: Returns the site's view of secure aggregation in the request's round.

        Raises:
            QuorateError: If the query is invalid, the answer can't be encoded, or there are no masks for it.
        """
        format, protocol = self._find_format(request.kind), self.sums.protocol
        if self.sums.has_noise:
            return withhold(site.number, request, Reason.NOISE)
        with np.errstate(all="ignore"):  # the server chooses the arguments; the result is checked
            contribution = format.statistic.compute(site, format.unpack_arguments(request.tensors))
        if not contribution.people and request.numbers.get(MAY_LEAVE):
            reason = Reason.UNAPPROVED if needs_approval(site.disclosure) else Reason.NO_ROWS
            return withhold(site.number, request, reason)
        on_contribution(format.statistic, contribution)
        messages = format.pack_own(contribution.own)
        if request.numbers.get(SITES) and format.summed_count:
            words = format.encode(contribution.summed)
            messages |= {CLEAR: words} if protocol is None else {MASKED: protocol.protect(words, {}, own())}
        return InMemoryReply(site.number, request.round, messages, {}, request.kind)

    def read_arguments(self, request: Request) -> Arrays:
        """Return the arguments of a query."""
        return self._find_format(request.kind).unpack_arguments(request.tensors)

    def help_with_masks(self, request: Request, own: Callable[[], Participant]) -> InMemoryReply:
        """Carry out a request for masks, whose kind `describe_request` has accepted.

        Raises:
            Refused: If it would reveal more than the sum of all sites.
        """
        phase, protocol = request.kind.removeprefix(MASKS), self.sums.protocol
        assert protocol is not None
        view, tensors = own(), request.tensors
        found = exchange_cards(tensors, view) if phase == MEMBERS else protocol.reply(phase, tensors, (), view)
        return InMemoryReply(view.number, request.round, found, {}, request.kind)

    def _find_format(self, kind: str) -> Format:
        """Return the message format of a kind of query; raise `RunError` if the recipe has no such statistic."""
        if kind not in self._formats:
            # The server receives no hint, so the remedy is part of the problem.
            raise RunError(
                f"this client does not know `{kind[:100]}`: use one recipe for the server and all sites"
            )._declare_public()
        return self._formats[kind]


def withhold(client: int, request: Request, reason: Reason) -> InMemoryReply:
    """Return a reply to a query that holds nothing but the reason why there is no answer."""
    return InMemoryReply(client, request.round, {}, {WITHHELD: float(reason)}, request.kind)
