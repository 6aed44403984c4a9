"""A site's own live page: what runs here, what waits for a person, what was sent, and what the rules allow."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from markupsafe import Markup

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.files import quote_path
from quorate.core.log import Problem
from quorate.network.identity import x509
from quorate.network.identity.credentials import ClientIdentity
from quorate.runs.federation.client import COUNTS
from quorate.sites.disclosure.exit_gate import ENCRYPTED_ROWS
from quorate.sites.disclosure.refusals import appears_to_wait
from quorate.sites.home import rules as rule_files
from quorate.sites.home.promise import describe_promise
from quorate.sites.home.request import read_request
from quorate.sites.home.rules import Rules
from quorate.sites.home.rules_in_words import sentences
from quorate.sites.home.site import HAS_SENT, MASKS, STATISTICS, Site, Training
from quorate.sites.pages import markup
from quorate.sites.pages.alerts import expiry, is_recent, recent_problems
from quorate.sites.pages.followed import Events, Followed
from quorate.sites.pages.server import Page, require_field

_TRAININGS, _REPLIES, _EVENTS = 50, 50, 15  # that are shown
_NEARLY = 0.9  # of a limit of epsilon
KINDS = {
    "columns": "names of columns and of frequent categories, before the training",
    COUNTS: "numbers of rows by column, before the training",
    "train": "update of the model",
    "evaluate": "how well the model fits this site's data",
    "alone": "how well a model fits that was trained here alone",
    "keys": "public keys, for secure aggregation",
    "shares": "encrypted shares of keys, for secure aggregation",
    "survivors": "consent to the list of sites, for secure aggregation",
    "verdicts": "whether the encrypted updates of sites have passed their checks",
    "sum": "what opens the sum of all updates, and no single one",
    MASKS: "keys and their shares, for the secure sum of statistics",
}
"""What replies contain, by their kind."""


@dataclass
class Sent:
    """Totals of the replies that this site has sent for one training run.

    Args:
        round: the last round, counted from 1.
        last: timestamp of the last reply.
    """

    replies: int = 0
    bytes: int = 0
    round: int = 0
    last: str = ""


@dataclass(frozen=True)
class Budget:
    """A limit of epsilon, and what is spent of it."""

    name: str
    limit: float | None
    spent: float

    @property
    def left(self) -> float | None:
        """The remaining epsilon; None without a limit."""
        return None if self.limit is None else max(0.0, self.limit - self.spent)


def page(site: Site, rules: Path, identity: ClientIdentity, connected: Callable[[], bool]) -> Page:
    """Create the live page of a site.

    Args:
        rules: path of the site's rules file.
        connected: function that returns whether the server is reachable.
    """
    view = _View(site, rules, identity, connected)
    return Page(view.show, view.act)


@dataclass
class _View:
    site: Site
    rules: Path
    identity: ClientIdentity
    connected: Callable[[], bool]
    totals: dict[str, Sent] = field(default_factory=dict)

    def __post_init__(self) -> None:
        """Set up incremental readers of the site's event log and of its log of sent messages."""
        self.events = Events(self.site.home)
        self.sent = Followed(self.site.home / "sent.jsonl", _REPLIES, self._add_to_totals)

    def _add_to_totals(self, line: dict[str, Any]) -> None:
        """Add a sent reply to the totals of its training run."""
        total = self.totals.setdefault(line["training"], Sent())
        total.replies, total.bytes, total.last = total.replies + 1, total.bytes + line["bytes"], line["time"]
        if line["kind"] in ("train", STATISTICS):
            total.round = line["round"] + 1

    def show(self) -> tuple[str, Markup]:
        """Return the page's title and HTML content."""
        trainings, replies, identity = self.site.trainings()[::-1], self.sent.lines(), self.identity
        names = {each.id: each.name for each in trainings}
        events, problems = (
            [each | {"training": names.get(each["training"], "")} for each in lines]
            for lines in (self.events.lines(), self.events.problems())
        )
        invalid, rules = "", None
        try:
            rules = rule_files.load(self.rules)
        except QuorateError as error:
            invalid = error.problem
        try:
            budgets, unknown = self._budgets(rules), []
        except QuorateError as error:
            budgets, unknown = [], [f"No training can begin here: {error.problem}; {error.hint}."]
        unreported = self._list_unreported_refusals(trainings, rules)
        alerts = list(dict.fromkeys([*unknown, *unreported, *self._alerts(trainings, problems, invalid, budgets)]))
        charged = set() if unknown else {each.training for each in self.site.account().values()}
        asked = [each for each in trainings if each.is_waiting][::-1]
        promise = "" if rules is None else describe_promise(rules)
        title = f"{identity.name} in {identity.federation}"
        return f"({len(alerts) + len(asked)}) {title}" if alerts or asked else title, markup.render_template(
            "site.html",
            identity=identity,
            connected=self.connected(),
            alerts=alerts,
            promise=promise,
            is_unattended=isinstance(promise, Problem),
            asked=asked,
            read_request=partial(read_request, self.site),
            running=[each for each in trainings if each.state == "training"],
            accepted=[each for each in trainings if each.state == "accepted"][::-1],
            trainings=trainings[:_TRAININGS],
            totals=self.totals,
            nothing=Sent(),
            unbounded=sum(
                each.epsilon is None and each.id not in charged and each.state in HAS_SENT for each in trainings
            ),
            replies=[each | {"training": names.get(each["training"], each["training"])} for each in replies],
            kinds=KINDS,
            encrypted_rows=ENCRYPTED_ROWS,
            budgets=budgets,
            rules=[] if rules is None else list(sentences(rules)),
            rules_file=self.rules,
            events=events[:_EVENTS],
            problems=problems,
            home=quote_path(self.site.home),
        )

    def act(self, form: Mapping[str, str]) -> str:
        """Handle a submitted form: approve or refuse a training run."""
        what, who = require_field(form, "do"), form.get("who", "").strip()[:80]
        if what not in ("approve", "refuse"):
            raise RecipeError(f"this page can't do {what[:40]!r}")
        if not who:
            raise RecipeError("your name is missing; it is kept with the decision")
        refuses = what == "refuse"
        training = self.site.decide(
            require_field(form, "training"), refuses, form.get("why", "").strip()[:500], f"{who} (on this site's page)"
        )
        return f"This site {'does not take part' if refuses else 'takes part'} in the training {training.name}."

    def _list_unreported_refusals(self, trainings: Sequence[Training], rules: Rules | None) -> Iterator[str]:
        """Yield an alert for each recent run that the rules have refused, and for which the server still waits."""
        for each in trainings:
            if not each.is_waiting and is_recent(each.decided) and appears_to_wait(self.site, rules, each):
                command = f"quorate federation approve {quote_path(self.site.home)} {each.id} --refuse"
                yield f"The rules refuse {each.name}: {each.details}. The server waits until you confirm: `{command}`"

    def _budgets(self, rules: Rules | None) -> list[Budget]:
        """Return the site's epsilon limits and spent amounts, for the last 365 days and in total."""
        spent = self.site.spent_epsilon()
        total, year = (None, None) if rules is None else (rules.epsilon_total, rules.epsilon_year)
        return [Budget("in the last 365 days", year, spent.year), Budget("since the beginning", total, spent.total)]

    def _alerts(
        self,
        trainings: Sequence[Training],
        problems: Sequence[Mapping[str, Any]],
        invalid: str,
        budgets: Sequence[Budget],
    ) -> Iterator[str]:
        """Yield what needs attention, the most urgent first."""
        if invalid:
            yield f"The rules are not valid, so no training runs here: {invalid}"
        if not self.connected():
            where = ", ".join(self.identity.addresses)
            yield f"The server does not answer at {where}. This site tries again by itself; its data are safe."
        for each in trainings:
            if each.state == "failed" and is_recent(each.ended):
                yield f"This site's part in {each.name} has failed: {each.details or each.why}"
        yield from recent_problems(
            problems, {each.name: each.started for each in trainings if each.state == "training"}
        )
        for budget in budgets:
            if budget.limit is not None and budget.spent >= _NEARLY * budget.limit:
                left = f"{budget.left:.2g} of {budget.limit:g}"
                yield f"Of the epsilon that the rules allow {budget.name}, {left} is left."
        renewal = "ask the federation's operator for a new file, and start this program again with it"
        yield from expiry("This site's certificate", x509.expires(self.identity.cert), renewal)
