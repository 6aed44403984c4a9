"""Solvers, which try to compute a marked person's secret.

A solver takes the `Person` and a list of `Seen`, and yields (label, guess). The label says where it has looked, and the
guess is an interval (low, high), in which "yes" is 1 and "no" is 0. No solver sees the sites' tables.
"""

from typing import NamedTuple

from tests.sites.disclosure.population import SCALES
from tests.sites.disclosure.transcript import Transcript


class Seen(NamedTuple):
    """A study's recipe, and what the server has received."""

    study: dict
    transcript: Transcript

    def find_queries(self, suffix):
        return [each for each in self.transcript.queries if each.statistic.name.endswith(suffix)]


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
