"""The statistics of a study of several sites, computed from sums: regression, evaluation and the cohort's description.

Nothing here communicates. A `Statistic` is what a site computes from its own rows. A `Procedure` is the server's half:
a generator that yields queries and receives their answers. `quorate.federated.statistics` carries them between the two,
by secure aggregation if the recipe has it; `run_locally` does so within one process.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple, Protocol

import numpy as np

from quorate.core.prng import Rand
from quorate.tasks.records import Floats, Records

if TYPE_CHECKING:
    from quorate.privacy.secure_aggregation import Participant
    from quorate.tasks.common.table_facts import TableFacts
    from quorate.tasks.disclosure.tables.plan import PlanOutcomes


type Arrays = Mapping[str, Floats]
type Shapes = Mapping[str, tuple[int, ...]]


@dataclass(frozen=True)
class Disclosure:
    """The limits on what may leave a site: the stricter of the recipe's settings and the site's own rules.

    Args:
        min_cell: The smallest count, other than 0, that may be read or derived for this site alone.
        min_people: The smallest number of people that a number about this site alone may rest on.
        has_rules: Whether the site has rules. The limits then hold for all that the server receives, not only for
            what it publishes.
        min_sites: The smallest number of sites with people in a category; 1 if the server may derive a site's sums.
        min_pair: The smallest number of people, other than 0, who share two categories of different predictors.
        max_leverage: The largest share that one person may have in any combination of a model's columns.
        own_min_cell: The `min_cell` of the site's rules alone, which no recipe changes.
        keeps_results: Whether the site sends no count, metric or description of its own, however large it is.
    """

    min_cell: int = 5
    min_people: int = 10
    has_rules: bool = False
    min_sites: int = 1
    min_pair: int = 1
    max_leverage: float = 1.0
    own_min_cell: int = 1
    _has_true_values: bool = False  # the operator has approved that extreme values count as they are
    keeps_results: bool = False


@dataclass(frozen=True)
class Site:
    """A site's own data.

    Args:
        number: The site's number, from 0.
        train: The rows from which models are fitted.
        test: The rows that are held out.
        rand: The run's random stream, the same at all sites.
        disclosure: The limits on what leaves the site.
        predict: Computes the outputs (n, ...) of the task's model from its parameters (d,), for rows of `test`.
        without_target: The number of rows that were left out because they have no outcome.
        not_selected: The number of rows that the recipe's conditions have left out.
        predict_alone: Computes the outputs (n, ...) of the model that the site has trained alone, for rows of `test`.
        get_participant: Returns the site's identity and vault; None without secure aggregation.
        read_unfiltered: At a site with rules, returns the rows of the table before the recipe's filter, if it has one.
    """

    number: int
    train: Records
    test: Records
    rand: Rand
    disclosure: Disclosure = field(default_factory=Disclosure)
    predict: Callable[[Floats, Records], Floats] | None = None
    without_target: int = 0
    not_selected: int = 0
    predict_alone: Callable[[Records], Floats] | None = None
    get_participant: Callable[[], Participant] | None = None
    read_unfiltered: Callable[[], Records] | None = None
    _read_facts: Callable[[], TableFacts] | None = None
    _outcomes: PlanOutcomes | None = None
    _has_seen_test_rows: Callable[[], bool] = lambda: False


class Contribution(NamedTuple):
    """A site's answer to a query.

    Args:
        summed: Finite numbers that are added up over all sites. With secure aggregation, only the sum can be read.
        own: Numbers about this site alone, which the server reads; NaN where one is suppressed or undefined.
        people: The smallest number of people, other than 0, that a part of the answer rests on, such as a fold.
    """

    summed: Arrays
    own: Arrays
    people: int


class Statistic(Protocol):
    """A computation that the server may ask of sites. Server and sites build the same ones from the recipe."""

    @property
    def name(self) -> str:
        """The name by which queries refer to it."""

    @property
    def description(self) -> str:
        """What the statistic reveals, as a noun phrase for a site's log and its data protection officer."""

    @property
    def argument_shapes(self) -> Shapes:
        """The shapes of a query's arguments."""

    @property
    def summed_shapes(self) -> Shapes:
        """The shapes of `Contribution.summed`."""

    @property
    def own_shapes(self) -> Shapes:
        """The shapes of `Contribution.own`."""

    @property
    def max_queries(self) -> int:
        """The number of different queries that a site answers in one run."""

    @property
    def separates_sites(self) -> bool:
        """Whether the server can derive one site's part from the sum, as with leave-one-site-out validation."""

    def compute(self, site: Site, arguments: Arrays) -> Contribution:
        """Answer a query. The arguments have the right shapes, but any values."""


class Query(NamedTuple):
    """A request to all sites of a study to compute a statistic with the given arguments."""

    statistic: str
    arguments: Arrays


class Answers(NamedTuple):
    """What the server learns from a query.

    Args:
        total: The sum of `Contribution.summed` over the sites. The sites are the same for all queries of a procedure.
        by_site: `Contribution.own` by the number of each site in the sum.
    """

    total: Arrays
    by_site: Mapping[int, Arrays]


type Procedure[T] = Generator[Query, Answers, T]


def run_locally[T](procedure: Procedure[T], statistics: Sequence[Statistic], sites: Sequence[Site]) -> T:
    """Run a procedure on sites whose data are all in this process, and return its result."""
    by_name = {each.name: each for each in statistics}
    try:
        query = next(procedure)
        while True:
            statistic = by_name[query.statistic]
            found = {site.number: statistic.compute(site, query.arguments) for site in sites}
            total = {
                name: sum((each.summed[name] for each in found.values()), np.zeros(shape))
                for name, shape in statistic.summed_shapes.items()
            }
            query = procedure.send(Answers(total, {number: each.own for number, each in found.items()}))
    except StopIteration as end:
        result: T = end.value
        return result
