"""The messages of a study: how the arrays of a statistic are packed into tensors, and how its sums are protected."""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Mapping
from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property

import numpy as np
import torch
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.messages import Message
from quorate.exchange.exchange import Exchange
from quorate.federated import member_cards
from quorate.federated.private_updates import find_privacy
from quorate.federated.statistics import QUERY
from quorate.privacy.fixed_point import WideFixedPoint
from quorate.privacy.secure_aggregation import MEMBERS, SecureAggregation, Words
from quorate.statistics import Arrays, Shapes, Statistic
from quorate.tasks.records import Floats

ARGUMENTS, OWN, CLEAR, MASKED = "arguments", "own", "summed", "masked"
"""The names of a query's tensor, and those of its reply: the site's own numbers, and its part of the sum."""
SITES, MAY_LEAVE = "sites", "may_leave"
"""Numbers of a query: how many sites are in its sum, 0 if there is none; and 1 if a site without rows is left out."""
WITHHELD = "withheld"
"""Key in the `numbers` of a reply without tensors; its value is the `Reason`."""
PHASES = ("keys", "shares", "survivors", "sum", MEMBERS)
"""The kinds of requests for masks, after their prefix."""


class Reason(IntEnum):
    """Why a site withholds its answer."""

    NO_ROWS = 1
    NOISE = 2
    EPSILON = 3
    MIN_PEOPLE = 4
    MIN_SITES = 5
    SITE_SUMS = 6
    ROWS_PER_TERM = 7
    MAX_QUERIES = 8
    UNCHECKED = 9
    MIN_CELL = 10
    UNSCREENED = 11
    NEGATIVE_COUNT = 12
    UNAPPROVED = 13


REASONS = {
    Reason.NO_ROWS: "it has no rows for them",
    Reason.UNAPPROVED: (
        "metrics and medians need its operator's approval. The site's log has the command `quorate federation approve`"
        " for it; then `quorate federation repeat` gives them"
    ),
    Reason.NOISE: "statistics have no noise, and the recipe has differential privacy",
    Reason.EPSILON: "statistics have no noise, and its rules limit epsilon",
    Reason.MIN_PEOPLE: "a part of the answer would rest on fewer people than its rule `min_people` allows",
    Reason.MIN_SITES: "the sum would have fewer sites than its rule `min_sites` allows",
    Reason.SITE_SUMS: "the server could read or derive its own sums, and its rules lack `site_sums = true`",
    Reason.ROWS_PER_TERM: "its rule `people_per_term` needs more people, or fewer terms",
    Reason.MAX_QUERIES: "it has answered as many different queries as this statistic needs",
    Reason.UNCHECKED: "the statistic can't tell how many people are behind its entries, as its rule `min_cell` needs",
    Reason.MIN_CELL: (
        "an entry would rest on fewer people than its rules `min_cell` and `max_leverage` allow; if predictors almost"
        " determine the outcome, set `ridge = 1.0` in [program], and exclude extreme times or exposures with `rows`"
    ),
    Reason.UNSCREENED: ("sums may rest on fewer people than its rules `min_cell`, `min_pair` and `max_leverage` allow"),
    Reason.NEGATIVE_COUNT: (
        "Poisson regression needs counts, but the outcome has a negative value in its whole table; give that column"
        " `{min = 0}` in `rows`"
    ),
}


@dataclass(frozen=True)
class Sums:
    """How the sums of a recipe's statistics are protected.

    Args:
        size: The number of all clients.
        protocol: The masks, which are the same whichever secure aggregation the recipe has; None if it has none.
        least: The smallest number of sites in a sum.
        has_noise: Whether the recipe has differential privacy, so that no statistics may leave a site.
    """

    size: int
    protocol: SecureAggregation | None = None
    least: int = 1
    has_noise: bool = False

    @staticmethod
    def from_exchange(exchange: Exchange | None, size: int) -> Sums:
        """Create the `Sums` that follow from a recipe's [privacy] settings."""
        privacy = find_privacy(exchange)
        if privacy is None:
            return Sums(size)
        settings = privacy.settings
        has_noise = settings.noise_multiplier > 0 or settings.example_noise_multiplier > 0
        if privacy.protocol is None:
            return Sums(size, has_noise=has_noise)
        from quorate.privacy.secure_aggregation.common.complete_sums import CompleteSums  # needs `cryptography`

        return Sums(size, CompleteSums(), settings.min_clients, has_noise)

    def describe_request(self, phase: str) -> Mapping[str, Message]:
        """Return the shapes of a request for masks.

        Raises:
            RunError: If the recipe has no such requests.
        """
        if self.protocol is None or phase not in PHASES:
            raise RunError(
                "the server asks for secure aggregation that this client's recipe does not have"
            )._declare_public()
        if phase == MEMBERS:
            return member_cards.describe_request(self.size)
        return self.protocol.request_like(phase, (), self.size)

    def describe_reply(self, phase: str) -> Mapping[str, Message]:
        """Return the shapes of a reply to a request for masks."""
        assert self.protocol is not None
        return member_cards.describe_reply() if phase == MEMBERS else self.protocol.reply_like(phase, (), self.size)


@dataclass(frozen=True)
class Format:
    """The tensors of one statistic's queries and replies. Arrays are joined in the order of their names."""

    statistic: Statistic
    sums: Sums

    @cached_property
    def kind(self) -> str:
        """The kind of its requests. It ends with a hash of the shapes, on which server and sites must agree."""
        statistic = self.statistic
        shapes = [sorted(each.items()) for each in (statistic.argument_shapes, statistic.summed_shapes)]
        text = json.dumps([*shapes, sorted(statistic.own_shapes.items())], default=int)
        return f"{QUERY}{statistic.name}:{hashlib.sha256(text.encode()).hexdigest()[:8]}"

    @cached_property
    def _encoding(self) -> WideFixedPoint:
        """The wide fixed-point encoding for secure sums over all sites."""
        return WideFixedPoint(self.sums.size)

    @property
    def summed_count(self) -> int:
        """The number of entries that are added up."""
        return _count_elements(self.statistic.summed_shapes)

    @property
    def words(self) -> Words:
        """An integer template of a site's part of the sum: all elements' digits, and a 1 to count the sites."""
        return (torch.empty(self._encoding.words * self.summed_count + 1, dtype=torch.int32),)

    def describe_request(self) -> Mapping[str, Message]:
        """Return the shapes of a query."""
        return _message_template(ARGUMENTS, self.statistic.argument_shapes)

    def describe_reply(self, has_sum: bool = True) -> Mapping[str, Message]:
        """Return the shapes of an answer."""
        own, protocol = _message_template(OWN, self.statistic.own_shapes), self.sums.protocol
        if not (has_sum and self.summed_count):
            return own
        if protocol is None:
            return {**own, CLEAR: self.words}
        return {**own, MASKED: protocol.protected_like(self.words, self.sums.size)}

    def pack_arguments(self, arguments: Arrays) -> dict[str, tuple[Tensor]]:
        """Return the tensors of a query.

        Raises:
            RunError: If the arguments have other shapes than the statistic's, or are not finite.
        """
        flat = self._flatten_arrays(arguments, self.statistic.argument_shapes, "arguments")
        self._require_finite(flat)
        return {ARGUMENTS: (flat,)} if len(flat) else {}

    def unpack_arguments(self, tensors: Mapping[str, Message]) -> Arrays:
        """Return the arguments of a query.

        Raises:
            RunError: If they have other shapes than the statistic's, or are not finite.
        """
        flat = tensors[ARGUMENTS][0] if ARGUMENTS in tensors else torch.empty(0, dtype=torch.float64)
        if flat.shape != (_count_elements(self.statistic.argument_shapes),) or flat.dtype != torch.float64:
            raise RunError(f"the server's arguments for `{self.statistic.name}` have the wrong shape")._declare_public()
        self._require_finite(flat)
        return split_arrays(flat, self.statistic.argument_shapes)

    def pack_own(self, own: Arrays) -> dict[str, Message]:
        """Pack a site's own, unsummed values into a tensor; infinite values become NaN."""
        flat = self._flatten_arrays(own, self.statistic.own_shapes, "own numbers")
        return {OWN: (flat.where(flat.isfinite(), math.nan),)} if len(flat) else {}

    def encode(self, summed: Arrays) -> Words:
        """Return a site's part of the sum as integers.

        Raises:
            RunError: If an entry is too large, or not finite.
        """
        digits = self._encoding.encode(self._flatten_arrays(summed, self.statistic.summed_shapes, "sums"))
        return (torch.cat([digits.view(-1), torch.ones(1, dtype=torch.int32)]),)

    def decode(self, total: Words, sites: int) -> Tensor | None:
        """Decode a sum of words into its elements (k,); None if it is not the sum of exactly `sites` parts."""
        (words,) = total
        return self._encoding.decode(words[:-1].view(self._encoding.words, -1)) if words[-1] == sites else None

    def _flatten_arrays(self, arrays: Arrays, shapes: Shapes, what: str) -> Tensor:
        """Check the arrays' shapes, and concatenate them into one float64 tensor in the order of their names."""
        given = {name: np.shape(each) for name, each in arrays.items()}
        if given != {name: tuple(shape) for name, shape in shapes.items()}:
            raise RunError(f"the {what} of `{self.statistic.name}` have the shapes {given}, not {dict(shapes)}")
        parts = [np.asarray(arrays[name], dtype=np.float64).reshape(-1) for name in sorted(shapes)]
        return torch.from_numpy(np.concatenate([np.empty(0), *parts]))

    def _require_finite(self, arguments: Tensor) -> None:
        if not arguments.isfinite().all():
            raise RunError(f"the arguments of a query for `{self.statistic.name}` are not all finite")._declare_public()


def split_arrays(flat: Tensor, shapes: Shapes) -> dict[str, Floats]:
    """Return copies of the arrays that were joined into a tensor (k,), by name."""
    names = sorted(shapes)
    parts = flat.split([math.prod(shapes[name]) for name in names]) if names else ()
    return {name: part.numpy().reshape(shapes[name]).copy() for name, part in zip(names, parts, strict=True)}


def hash_query(kind: str, tensors: Mapping[str, Message]) -> str:
    """Return the SHA-256 of a query, which is the same each time that it is asked."""
    digest = hashlib.sha256(kind.encode())
    if ARGUMENTS in tensors:
        digest.update(tensors[ARGUMENTS][0].contiguous().numpy().data)
    return digest.hexdigest()


def _count_elements(shapes: Shapes) -> int:
    return sum(math.prod(shape) for shape in shapes.values())


def _message_template(name: str, shapes: Shapes) -> dict[str, Message]:
    """Return a meta tensor, under `name`, with as many elements as all `shapes`; {} if there are none."""
    return (
        {name: (torch.empty(_count_elements(shapes), dtype=torch.float64, device="meta"),)}
        if _count_elements(shapes)
        else {}
    )
