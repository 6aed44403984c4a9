"""A statistic gets no rows of a site. It names a view, and computes its answer from what that view hands out.

The view also counts the people behind what it has handed out. `quorate.sites.disclosure.requests.content_rules`
lists the views, and lets an answer leave only with such a count.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Protocol

from quorate.statistics import Arrays, Contribution, Site
from quorate.statistics.disclosure.answers.support import Support


class View[T](Protocol):
    """A way to read a site's rows."""

    def read(self, site: Site, arguments: Arrays) -> T:
        """Return all that a statistic may know of the site for a query."""

    def count_support(self, site: Site, data: T) -> Support:
        """Count the people behind the result of `read`."""


class GatedAnswer(Contribution):
    """An answer that was computed from a view. A changed copy is a plain `Contribution`, which can't leave."""

    view: type
    count_support: Callable[[], Support]

    @classmethod
    def _make(cls, iterable: object) -> Contribution:  # type: ignore[override]
        return Contribution._make(iterable)  # type: ignore[arg-type]


def attach_support(contribution: Contribution, view: type, count_support: Callable[[], Support]) -> GatedAnswer:
    """Return an answer with its view. The count is deferred, since only a site with rules needs it."""
    answer = GatedAnswer(*contribution)
    answer.view = view
    answer.count_support = count_support
    return answer


def drop_own(answer: Contribution) -> Contribution:
    """Return an answer without its numbers about the site alone, and with its support."""
    sums = answer._replace(own={})
    if isinstance(answer, GatedAnswer):
        return attach_support(sums, answer.view, answer.count_support)
    return sums


class GatedStatistic[T]:
    """The base of a `Statistic` that may leave a site with rules. A subclass defines `_view` and `_summarize`."""

    @property
    def _view(self) -> View[T]:
        raise NotImplementedError

    def _summarize(self, data: T, arguments: Arrays) -> Contribution:
        raise NotImplementedError

    def compute(self, site: Site, arguments: Arrays) -> Contribution:
        """Answer a query from what the statistic's view hands out."""
        view = self._view
        data = view.read(site, arguments)
        return attach_support(self._summarize(data, arguments), type(view), partial(view.count_support, site, data))
