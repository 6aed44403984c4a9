"""Solvers, which try to compute a marked person's secret.

A solver takes the `Person` and a list of `Seen`, and yields (label, guess). The label says where it has looked, and the
guess is an interval (low, high), in which "yes" is 1 and "no" is 0. No solver sees the sites' tables.
"""

from dataclasses import dataclass
from functools import cached_property

from tests.sites.disclosure.population import SCALES
from tests.sites.disclosure.transcript import Transcript


@dataclass(frozen=True)
class Seen:
    """A study's recipe, and what the server has received."""

    study: dict
    transcript: Transcript

    def find_queries(self, suffix):
        """Return the queries whose names have a suffix, with the statistics inside their wrappers."""
        found = [each for each in self.transcript.queries if each.statistic.name.endswith(suffix)]
        return [each._replace(statistic=_unwrap(each.statistic)) for each in found]

    def find_level(self, variable, value):
        """Return the index of the category with which the sites count a value."""
        level = find_level(variable.categories, value)
        return self._levels[variable.name][level] if variable.name in self._levels else level

    def is_dropped(self, variable):
        return len(set(self._levels.get(variable.name, ()))) == 1

    @cached_property
    def _levels(self):
        """The screening's recoding of each predictor, by name."""
        for query in self.transcript.queries:
            if "screened.recoding" in query.arguments:
                from quorate._disclosure.screening.recoding import Recoding  # not in release 0.4

                schema = query.statistic.scope.schema
                recoding = Recoding.decode(schema, query.arguments["screened.recoding"])
                return {each.name: levels for each, levels in zip(schema.predictors, recoding.levels, strict=True)}
        return {}


def guess_near(person, value):
    """Return the interval in which an estimate counts as right: the nearer class, or 0.3 standard deviations."""
    tolerance = 0.5 if person.secret == "virus" else 0.3 * SCALES[person.secret][1]
    return value - tolerance, value + tolerance


def find_least_leverage(person):
    """Return the leverage from which the others' share in an estimate is below a third of `guess_near`'s tolerance."""
    return 0.9 if person.secret == "virus" else 0.99


def find_level(categories, value):
    """Return the index of a category; those that are not listed share the next one."""
    return [*categories, value].index(value)


def _unwrap(statistic):
    while hasattr(statistic, "statistic"):
        statistic = statistic.statistic
    return statistic
