"""A party's record of a run for its data protection officer, in the form of a site's report."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

from pydantic import BaseModel, Field, ValidationError

from quorate.core.digests import digest_of_json
from quorate.core.files import quote_path, write_atomically
from quorate.core.version import VERSION
from quorate.core.warning_kinds import Expense
from quorate.loops.federation.member.home import open_home
from quorate.loops.federation.member.invitation import Invitation
from quorate.loops.federation.preparation.party import RESULTS
from quorate.loops.federation.setup import Settings
from quorate.loops.federation.trust_settings import FEWEST_SUMMED, list_uncovered
from quorate.loops.federation.wire import RunClaim
from quorate.loops.federation.worker.party import FederatedParty, Spending
from quorate.loops.privacy.account import format_epsilon
from quorate.loops.privacy.party_ledger import PartyLedger
from quorate.runs.report import officer_page as page

_TO_FILL_IN = (
    "Purpose of the training",
    "Responsible organisation (controller)",
    "Others responsible with it (joint controllers)",
    "Data protection officer",
    "Legal basis",
    "Whose data they are",
    "What is kept, and for how long",
)
_FAILED = "This site's program has stopped before the end, after an error or an interruption."
_RUNNING = "The training has not ended yet, or this site's program was ended from outside."


class _History(BaseModel):
    """What a later process of the party needs to continue the record."""

    format: int = 1
    started: str
    members: list[str] = []
    starts: int = 0
    held_out: int = 0
    has_predictions: bool = False
    has_noisy_results: bool = Field(default=False, exclude_if=operator.not_)

    @property
    def has_exact_results(self) -> bool:
        """Whether any validation has had no noise, as all of 0.9."""
        return bool(self.held_out) and not self.has_noisy_results


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")


class PartyRecord:
    """Writes the record into the folder beside the invitation.

    Args:
        ledger: That of a party with `privacy` or Opacus.
        get_run: Returns the run that the server has named.
    """

    def __init__(
        self,
        invitation: Invitation,
        settings: Settings,
        party: FederatedParty,
        ledger: PartyLedger | None,
        get_run: Callable[[], RunClaim | None],
    ) -> None:
        self._invitation = invitation
        self._settings = settings
        self._party = party
        self._ledger = ledger
        self._get_run = get_run

    @contextmanager
    def keep(self) -> Iterator[None]:
        """Write the record at the beginning and at the end of this context, so that a killed process leaves one."""
        run = self._get_run()
        if run is None:
            yield
            return
        self._write(run, "", _RUNNING)
        try:
            yield
        finally:
            has_finished = self._party.has_finished
            path = self._write(run, _now(), "It has ended." if has_finished else _FAILED)
            if path is not None and has_finished:
                self._party.party.log(f"the record for your data protection officer is {path}")

    def _write(self, run: RunClaim, ended: str, outcome: str) -> Path | None:
        try:
            home = open_home(self._invitation)
            if home is None:
                if not ended:
                    self._party.party.log(
                        "this party keeps no record of the run, as its invitation is no file of its own"
                    )
                return None
            (home / "reports").mkdir(mode=0o700, exist_ok=True)
            # The server has chosen the run's name, so only its letters and digits may name a file.
            name = "".join(each for each in run.name if each.isascii() and each.isalnum())[:40]
            path = home / "reports" / f"{name}-{digest_of_json(run.folder.partition(':')[0]).hex()[:8]}.html"
            if self._ledger is not None:
                self._ledger.source = self._ledger.source._replace(record=path.stem)
            history = self._update_history(path.with_suffix(".json"), is_start=not ended)
            write_atomically(path, self._render(run, history, ended, outcome).encode(), private=True)
        except OSError as error:
            self._party.party.warn(Expense(f"the record of this run can't be written beside the invitation: {error}"))
            return None
        return path

    def _update_history(self, path: Path, is_start: bool) -> _History:
        history = _History(started=_now())
        with suppress(FileNotFoundError, ValidationError):
            history = _History.model_validate_json(path.read_bytes())
        history.members = sorted({*history.members, *self._party.members, self._invitation.identity.name})
        history.starts += is_start
        if self._party.held_out and not history.held_out:
            history.has_noisy_results = self._settings.privacy is not None
        history.held_out = max(history.held_out, self._party.held_out)
        history.has_predictions |= self._party.has_predictions
        write_atomically(path, history.model_dump_json().encode(), private=True)
        return history

    def _render(self, run: RunClaim, history: _History, ended: str, outcome: str) -> str:
        identity = self._invitation.identity
        spending = self._party.describe_privacy()
        own = self._party.party.own
        assert own is not None
        in_short = [
            f"This site took part in this training: {page.period(history.started, ended)}. {outcome}",
            f"A computer at this site had {page.number(own.rows, 'row')} to learn from. No row was sent.",
            self._describe_epsilon(spending, bool(ended)),
        ]
        who = [
            ("This site", identity.name),
            ("Sites, as the server has named them", ", ".join(history.members)),
            ("Server", f"federation “{identity.federation}”, at {', '.join(identity.addresses)}"),
            ("Starts of this site's program", str(history.starts)),
        ]
        parts = [
            page.section("In short", *map(page.paragraph, in_short)),
            page.section("Responsibility and purpose", page.table((), [(each, None) for each in _TO_FILL_IN], "facts")),
            page.section("Who took part", page.table((), who, "facts")),
            page.section("Data that were used", page.table((), self._list_data(own.rows, history, spending), "facts")),
            page.section("Who could read what", page.table(("Who", "What"), self._list_readers(history, ended))),
            page.section("Measures that protect people", page.table((), self._list_measures(spending), "facts")),
        ]
        return page.page(f"Training “{run.name}”", f"Record of processing at {identity.name}", parts)

    def _describe_epsilon(self, spending: Spending | None, has_ended: bool = True) -> str:
        privacy = self._settings.privacy
        if privacy is None or spending is None:
            if self._ledger is not None:
                return (
                    "This site's script has added noise by Opacus. Its ledger has recorded each step, and this command"
                    f" prints the epsilon of all trainings: quorate ledger {quote_path(self._ledger.path.absolute())}"
                )
            return "No noise was added. Nothing limits what the sums and the model may reveal about a single row."
        if (
            not has_ended and spending.epsilon <= spending.limit
        ):  # this page is not written again if the process is killed
            return (
                f"Epsilon is at most {spending.limit:g} for each {privacy.unit}, with delta {privacy.delta:g}. It"
                " rises towards that limit during the training; the ledger that is named below has recorded each step."
            )
        return (
            f"Epsilon is {format_epsilon(spending.epsilon)} for each {privacy.unit}, with delta {privacy.delta:g},"
            f" for all trainings in this site's ledger together. The limit is {spending.limit:g}."
        )

    def _list_data(self, rows: int, history: _History, spending: Spending | None) -> list[tuple[str, str]]:
        privacy = self._settings.privacy
        people = "not counted: the script does not say which rows belong to one person"
        if spending is not None and privacy is not None and privacy.has_people:
            people = f"{spending.people:,}"
        found = [("Rows that were trained on", f"{rows:,}"), ("People", people)]
        if history.held_out:
            found.append(("Held-out rows, on which the model was judged", f"{history.held_out:,}"))
        for each in RESULTS.get(self._invitation.identity.name, ()):
            request = each.request
            how = "with noise, which is part of the epsilon"
            if request.privacy is None:
                how = f"without noise; categories of fewer than {request.min_count} people were not named"
            columns = ", ".join([*request.numeric, *request.categorical])
            found.append(
                ("Columns whose means, deviations and categories all sites and the server got", f"{columns}\n({how})")
            )
        return found

    def _list_readers(self, history: _History, ended: str) -> list[tuple[str, str]]:
        settings = self._settings
        noise = ", with noise" if settings.privacy is not None or self._party.party.keeps_steps else ""
        server = f"This site's own updates{noise}, its number of rows, and the model."
        results = "This site's own"
        if settings.secure_aggregation:
            server = (
                f"The sum of at least {FEWEST_SUMMED} sites' updates{noise}, the total number of rows, and the model."
            )
            results = "All sites' combined"
        has_noisy_results = settings.privacy is not None and not history.has_exact_results
        if history.held_out or not ended:
            how = "with noise that is part of the epsilon" if has_noisy_results else "without noise"
            server += f" {results} results on any held-out rows, {how}."
        if history.has_predictions or not (ended or has_noisy_results):
            server += " For an AUC or a C-index, these show nearly each such row's outcome and score, without a name."
        readers = [
            ("The server", f"{server} When this site was connected, and how long its steps took."),
            ("The other sites", f"The sum of all sites' updates{noise}, the model, and the combined results."),
            ("Whoever watches the network", "When messages were sent, and how large they were."),
        ]
        if settings.secure_aggregation:
            share = " It has only this site's share of the noise." if settings.privacy is not None else ""
            fakes = " So could a server that invents sites." if settings.members is None else ""
            text = (
                "Possibly this site's own update: with the help of three sites that are key holders (two, if there are"
                f" only three sites), or of fewer if the server breaks the protocol.{fakes}{share}"
            )
            readers.append(("The server together with other sites", text))
        return readers

    def _list_measures(self, spending: Spending | None) -> list[tuple[str, str]]:
        settings = self._settings
        privacy = settings.privacy
        measures = [
            ("Encrypted connections", "Yes. Nobody on the way can read or change a message (TLS with certificates)."),
            ("Secure aggregation", "Yes." if settings.secure_aggregation else "No."),
        ]
        if privacy is None or spending is None:
            measures.append(("Differential privacy", self._describe_epsilon(None)))
        else:
            uncovered = [page.strip_recipe_details(each) for each in list_uncovered(settings, privacy)]
            limit = privacy.model_copy(update={"epsilon": max(spending.limit, float(format_epsilon(spending.epsilon)))})
            measures += [
                ("Differential privacy", f"Yes: at most {limit.describe()}."),
                ("What epsilon does not cover", "\n".join(uncovered)),
                ("Ledger of all that was spent", str(spending.ledger.absolute())),
            ]
            if (release := spending.release) is not None:
                text = (
                    f"Each {privacy.unit} was drawn with a probability of {release.drawn / release.among:.3g}, and its"
                    f" gradient was clipped to {privacy.max_grad_norm:g}. The sum had Gaussian noise of at least"
                    f" {release.noise_multiplier:.4g} times that."
                )
                measures.append(("Each step", text))
        return [*measures, ("Software", f"Quorate {VERSION}")]
