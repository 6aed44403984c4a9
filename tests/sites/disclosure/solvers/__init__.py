"""Solvers, which try to compute a marked person's secret.

A solver takes the `Person` and a list of `Seen`, and yields (label, guess). The label says where it has looked, and the
guess is an interval (low, high), in which "yes" is 1 and "no" is 0. No solver sees the sites' tables.
"""

from dataclasses import dataclass, field
from functools import cached_property

from quorate.statistics.inputs.recoding import Recoding
from quorate.statistics.results import Study
from tests.sites.disclosure.population import SCALES
from tests.sites.disclosure.rows import build_records, complete_task
from tests.sites.disclosure.transcript import Transcript


@dataclass(frozen=True)
class Seen:
    """A study's recipe, what the server has received, and the published results."""

    study: dict
    transcript: Transcript
    results: Study | None = None
    cache: dict = field(default_factory=dict)

    @cached_property
    def task(self):
        """The recipe's [task], with what its formula and its plan imply."""
        return complete_task(self.study)

    def find_queries(self, suffix):
        """Return the queries whose names have a suffix, with the statistics inside their wrappers."""
        found = [each for each in self.transcript.queries if each.statistic.name.endswith(suffix)]
        return [each._replace(statistic=_unwrap(each.statistic)) for each in found]

    def find_steps(self):
        """Return the queries of Newton's method for the main model."""
        return [each for each in self.find_queries("regression.derivatives") if self._is_of_main_model(each)]

    def _is_of_main_model(self, query):
        return query.statistic.design.terms == self.find_queries("regression.moments")[0].statistic.design.terms

    def find_level(self, variable, value):
        """Return the index of the category with which the sites count a value."""
        level = find_level(variable.categories, value)
        return self._levels[variable.name][level] if variable.name in self._levels else level

    def build_records(self, schema, columns):
        """Return the records of made-up columns, with the categories that the sites have merged."""
        records = build_records(schema, columns)
        return records if self._recoding is None else self._recoding[1].recode(schema, records)

    def is_dropped(self, variable):
        return len(set(self._levels.get(variable.name, ()))) == 1

    @cached_property
    def _levels(self):
        """The screening's recoding of each predictor, by name."""
        if self._recoding is None:
            return {}
        schema, recoding = self._recoding
        return {each.name: levels for each, levels in zip(schema.predictors, recoding.levels, strict=True)}

    @cached_property
    def _recoding(self):
        for query in self.transcript.queries:
            if "screened.recoding" in query.arguments:
                schema = query.statistic.scope.schema
                return schema, Recoding.decode(schema, query.arguments["screened.recoding"])
        return None


def follow_search(query):
    """Return the search for the pooled grid of times, as far as a query's arguments describe it."""
    recoding = Recoding.decode(query.statistic.scope.schema, query.arguments["screened.recoding"])
    search = _unwrap(query.statistic).grid.begin_search(recoding.min_cell)
    search.replay(query.arguments["verdicts"])
    return search


def guess_near(person, value):
    """Return the interval in which an estimate counts as right: the nearer class, or 0.3 standard deviations."""
    tolerance = find_tolerance(person)
    return value - tolerance, value + tolerance


def find_tolerance(person):
    if person.secret == "virus":
        return 0.5
    spread = SCALES[person.secret][1]
    if person.mark == "extreme secret":
        return 100 * spread  # at most a tenth of the value
    return 0.3 * spread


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
