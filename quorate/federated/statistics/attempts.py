"""One attempt at a query: sites agree on masks, answer, and reveal the sum, unless a single one of them is missing."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Literal, NamedTuple

import torch
from torch import Tensor

from quorate.core.messages import Message
from quorate.federated import ClientFailure, Reply, Request, Server
from quorate.federated.member_cards import MemberCards
from quorate.federated.statistics import MASKS, is_query, is_study_request
from quorate.federated.statistics.messages import (
    CLEAR,
    MASKED,
    MAY_LEAVE,
    OWN,
    REASONS,
    SITES,
    WITHHELD,
    Format,
    Sums,
    split_arrays,
)
from quorate.privacy.secure_aggregation import (
    KINDS,
    MEMBERS,
    InvalidUploads,
    NotRecoverable,
    Replies,
    Steps,
    Upload,
    Words,
)
from quorate.statistics.base import Wrapper

_NEXT_ROUND = "study round"  # the name of the server's note


class Missing(NamedTuple):
    """Why a site is missing from an attempt.

    Args:
        cause: "absent": it may come back; "withheld": it will not answer; "error": its computation has failed, or its
            reply is invalid; "refusal": it has not helped with the masks.
        why: The reason, as a clause about the site.
    """

    cause: Literal["absent", "withheld", "error", "refusal"]
    why: str


class Incomplete(Exception):
    """An attempt lacks some sites, and has no sum."""

    def __init__(self, missing: Mapping[int, Missing]) -> None:
        """Record which sites are missing from an attempt at a query, and why."""
        super().__init__(missing)
        self.missing = dict(missing)


class Attempts:
    """Runs attempts at queries. Each has its own round number, since a site masks only one message per round.

    Args:
        patience: The seconds that sites have for a reply.
        first_round: The smallest round number.
    """

    def __init__(self, server: Server, sums: Sums, patience: float, first_round: int) -> None:
        """Prepare to run attempts at statistics queries, with round numbers starting at `first_round`."""
        self._server, self._sums, self._patience, self._first_round = server, sums, patience, first_round
        self._cards, self._round = MemberCards(server), first_round

    async def find_present(self) -> Sequence[int]:
        """Return the clients that can be asked now, after settling the late replies to other requests."""
        while (reply := await self._server.reply(self._server.now())) is not None:
            self._discard(reply)
        return self._server.present()

    def skip(self, rounds: int) -> int:
        """Reserve `rounds` consecutive round numbers, and return the first."""
        first = max(self._first_round, int(self._server.noted(_NEXT_ROUND) or 0))
        self._server.note(_NEXT_ROUND, str(first + rounds))
        return first

    async def run(
        self,
        format: Format,
        arguments: Mapping[str, Message],
        sites: Sequence[int],
        may_leave: bool,
        on_complete: Callable[[], None],
    ) -> tuple[Tensor, dict[int, Tensor]]:
        """Return the sum (k,) of the sites' answers, NaN if they are too few, and each site's own numbers (m,).

        Args:
            may_leave: Whether a site without rows for the statistic withholds its answer.
            on_complete: Is called when all sites have answered, before their sum is revealed.

        Raises:
            Incomplete: If a site is missing.
        """
        self._round, protocol, size = self.skip(1), self._sums.protocol, self._sums.size
        has_sum = len(sites) >= self._sums.least and format.summed_count > 0
        if has_sum and protocol is not None:
            await self._run_protocol(self._cards.introduce(), sites)
            able, _ = await self._run_protocol(protocol.prepare(self._round, sites, size), sites)
            _require_none_missing(
                {site: Missing("error", "its shares are invalid") for site in sites if site not in able}
            )
        numbers = {SITES: float(len(sites) if has_sum else 0), MAY_LEAVE: float(may_leave)}
        replies, missing = await self._exchange(
            format.kind, dict.fromkeys(sites, arguments), numbers, format.describe_reply(has_sum)
        )
        own = {site: reply.get(OWN, (torch.empty(0, dtype=torch.float64),))[0] for site, reply in replies.items()}
        infinite = [site for site, each in own.items() if each.isinf().any()]
        _require_none_missing(missing | dict.fromkeys(infinite, Missing("error", "its own numbers are infinite")))
        on_complete()
        if not has_sum or _is_void(format, own):  # whose masks are then never removed
            return torch.full((format.summed_count,), math.nan, dtype=torch.float64), own
        total = format.decode(await self._add_up(replies, format.words), len(sites))
        if total is None:
            raise Incomplete(dict.fromkeys(sites, Missing("error", "one site's contribution corrupts the sum")))
        return total, own

    async def _add_up(self, replies: Replies, words: Words) -> Words:
        """Return the integer sum of the sites' answers, removing the masks if there is secure aggregation."""
        protocol, sites = self._sums.protocol, sorted(replies)
        if protocol is None:
            return (torch.stack([replies[site][CLEAR][0] for site in sites]).sum(dim=0),)
        uploads = [Upload(site, self._round, 1, partial(replies[site].__getitem__, MASKED)) for site in sites]
        return await self._run_protocol(protocol.recover(uploads, words, self._sums.size), sites)

    async def _run_protocol[T](self, steps: Steps[T], sites: Sequence[int]) -> T:
        """Run all phases of a protocol's generator and return its result; raise `Incomplete` if a site is missing."""
        replies: Replies | None = None
        try:
            while True:
                phase = steps.send(replies)  # type: ignore[arg-type]
                like = self._sums.describe_reply(phase.kind)
                replies, missing = await self._exchange(f"{MASKS}{phase.kind}", phase.requests, {}, like)
                _require_none_missing(
                    {} if phase.kind == MEMBERS else missing
                )  # cards also go to clients that are no sites
        except StopIteration as end:
            result: T = end.value
            return result
        except InvalidUploads as error:
            raise Incomplete({site: Missing("error", why) for site, why in error.why.items()}) from error
        except NotRecoverable as error:
            raise Incomplete(dict.fromkeys(sites, Missing("error", error.problem))) from error

    async def _exchange(
        self,
        kind: str,
        requests: Mapping[int, Mapping[str, Message]],
        numbers: Mapping[str, float],
        like: Mapping[str, Message],
    ) -> tuple[Replies, dict[int, Missing]]:
        """Send requests; return the tensors of the replies that arrive in time, and why the others are missing."""
        server, round = self._server, self._round
        shared: dict[int, list[int]] = {}
        for site in sorted(requests):
            shared.setdefault(id(requests[site]), []).append(site)
        for sites in shared.values():
            server.ask(sites, Request(round, requests[sites[0]], numbers, kind))
        pending, until = set(requests), server.now() + self._patience
        replies, missing = dict[int, Mapping[str, Message]](), dict[int, Missing]()
        while pending and (reply := await server.reply(until)) is not None:
            if reply.client not in pending or reply.round != round or _reply_kind(reply) not in (None, kind):
                self._discard(reply)
                continue
            pending.remove(reply.client)
            if isinstance(reply, ClientFailure):
                missing[reply.client] = _classify_failure(reply, kind)
                continue
            found = _read_reply(reply, like)
            server.acknowledge(reply)
            if isinstance(found, Missing):
                missing[reply.client] = found
            else:
                replies[reply.client] = found
        server.release(sorted(pending), round)
        return replies, missing | dict.fromkeys(pending, Missing("absent", "it has not replied in time"))

    def _discard(self, reply: Reply | ClientFailure) -> None:
        """Acknowledge a late protocol or study reply, and reject any other late reply."""
        if isinstance(reply, ClientFailure):
            return
        if reply.kind in KINDS or is_study_request(reply.kind):
            self._server.acknowledge(reply)
        else:
            self._server.refuse(reply, "it arrived after the training")


def _reply_kind(reply: Reply | ClientFailure) -> str | None:
    """Return the kind of request that a reply answers, or None for a client failure."""
    return None if isinstance(reply, ClientFailure) else reply.kind


def _classify_failure(failure: ClientFailure, kind: str) -> Missing:
    """Convert a client's failure at a request of this kind into the reason why the site is missing."""
    if failure.sent_nothing and not is_query(kind):
        return Missing("refusal", failure.why)
    return Missing("error" if failure.sent_nothing or failure.malicious else "absent", failure.why)


def _read_reply(reply: Reply, like: Mapping[str, Message]) -> Mapping[str, Message] | Missing:
    """Return copies of a reply's tensors, whose shapes the engine has checked; or why it lacks them."""
    if WITHHELD in reply.numbers:
        reasons = {float(code): text for code, text in REASONS.items()}
        return Missing("withheld", reasons.get(reply.numbers[WITHHELD], "its rules withhold the answer"))
    try:
        return {name: tuple(part.clone() for part in reply.message(name)) for name in like}
    except KeyError:
        return Missing("error", "its reply is incomplete")


def _require_none_missing(missing: Mapping[int, Missing]) -> None:
    """Raise `Incomplete` if any site is missing."""
    if missing:
        raise Incomplete(missing)


def _is_void(format: Format, own: Mapping[int, Tensor]) -> bool:
    """Return whether the statistic rejects the sum, given what each site has said of itself."""
    statistic: object = format.statistic
    while isinstance(statistic, Wrapper):
        statistic = statistic.statistic
    voids_sum = getattr(statistic, "_voids_sum", None)
    return voids_sum is not None and any(
        voids_sum(split_arrays(each, format.statistic.own_shapes)) for each in own.values()
    )
