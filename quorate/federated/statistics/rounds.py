"""The server's half of a study: it sends each query of a procedure to the same sites, and adds up their answers.

Answers are stored as soon as they are complete. After a crash, the procedure is run again from its start, and receives
the stored answers, so that it reaches the same result and no site is asked twice.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence

from torch import Tensor

from quorate.core.errors import RunError
from quorate.exchange.exchange import Exchange
from quorate.federated import NoClientsLeft, Server
from quorate.federated.statistics import COUNTS_ROWS
from quorate.federated.statistics.attempts import Attempts, Incomplete, Missing
from quorate.federated.statistics.messages import REASONS, Format, Reason, Sums, hash_query
from quorate.federated.statistics.stored_answers import load_answers, save_answers
from quorate.statistics import Answers, Procedure, Query, Statistic

_SITES = "study sites"  # the name of the server's note with the sites and the notes on others
_MOST_ERRORS = 2  # of a site that computes one answer
_MOST_REFUSALS = 8  # of requests for the masks of one sum
_MOST_ATTEMPTS = 1000  # at one query, if no time passes in a simulation
_NAMED = 10  # clients in a note


class StatisticsUnavailable(RunError):
    """A query can't be answered by all sites of the study, and waiting for them would not help."""


class StatisticsRounds:
    """Runs procedures on the sites of a federation. All procedures of a run have the same sites.

    A program that only computes statistics runs them as its rounds:

        rounds = StatisticsRounds(server, statistics, exchange, patience=patience, least=cohort, gathering=gathering)
        rounds.restore(training.initial())
        result = await rounds.run(procedure)  # which may call `rounds.commit` after each of its iterations

    After a training, and after `end_training` of the engine's server:

        rounds = StatisticsRounds(server, statistics, exchange, patience=patience, optional=True, first_round=done)
        result = await rounds.run_if_possible(procedure)

    Args:
        server: The engine's server.
        statistics: The statistics returned by `build_statistics`, or a subset.
        exchange: The recipe's exchange, with its [privacy].
        patience: The number of seconds to wait for a site.
        least: The number of sites with which the study begins, unless it is `optional`; None: all.
        gathering: The seconds for which the study waits at its start for more than the necessary sites.
        optional: Whether sites are left out that are absent at the first query, fail at it, or withhold their answer.
            If too few remain for a secure sum, `Answers.total` is NaN, and `has_sums` is false.
        first_round: The number of rounds that the run had before; requests are numbered from there.
    """

    def __init__(
        self,
        server: Server,
        statistics: Sequence[Statistic],
        exchange: Exchange,
        *,
        patience: float,
        least: int | None = None,
        gathering: float = 0.0,
        optional: bool = False,
        first_round: int = 0,
    ) -> None:
        """Prepare the statistics' message formats, and restore the study's sites from the server's notes."""
        self._server, self._sums = server, Sums.from_exchange(exchange, server.size)
        self._formats = {each.name: Format(each, self._sums) for each in statistics}
        self._patience, self._gathering, self._optional = patience, gathering, optional
        self._least = 0 if optional else server.size if least is None else least
        self._attempts = Attempts(server, self._sums, patience, first_round)
        noted = json.loads(server.noted(_SITES) or "{}")
        self.sites: list[int] = noted.get("sites", [])
        """The numbers of the study's sites, ascending; they are known after the first query."""
        self.notes: list[str] = noted.get("notes", [])
        """Sentences on the clients that are left out, and on results that are missing."""
        self._is_fixed, self._has_begun = bool(noted), bool(noted)
        self._asked: dict[str, set[str]] = {name: set() for name in self._formats}
        self._failure: RunError | None = None
        self._restored = self._committed = 0

    @property
    def has_sums(self) -> bool:
        """Whether the study has enough sites for a sum."""
        return len(self.sites) >= self._sums.least

    def restore(self, parameters: Tensor) -> None:
        """Begin or resume a program that calls `commit`, given parameters (d,) like those of the task's model."""
        self._restored, _ = self._server.restore({"parameters": parameters})

    def commit(self, loss: float, parameters: Tensor, metrics: Mapping[str, float] | None = None) -> None:
        """Commit a round that contains all queries since the last one; a resumed run skips rounds already committed.

        Args:
            loss: The round's loss; NaN if it has none.
            parameters: Parameters (d,) of the task's model, which are evaluated and kept.
            metrics: Additional metrics to record.
        """
        self._committed += 1
        if self._committed > self._restored:
            self._server.commit(self._committed, loss, {"parameters": parameters}, (), metrics)

    async def run[T](self, procedure: Procedure[T]) -> T:
        """Run a procedure, and return its result.

        Raises:
            NoClientsLeft: If a site stays away for `patience` seconds; the run can be resumed.
            StatisticsUnavailable: If a site withholds an answer or fails at it, or if no site takes part.
        """
        answers: Answers | None = None
        while True:
            try:
                query = next(procedure) if answers is None else procedure.send(answers)
            except StopIteration as end:
                result: T = end.value
                return result
            answers = await self._answer(query)

    async def run_if_possible[T](self, procedure: Procedure[T]) -> T | None:
        """Run a procedure that the run can do without; if it fails, return None, and add the reason to `notes`."""
        try:
            return await self.run(procedure)
        except (NoClientsLeft, StatisticsUnavailable) as error:
            if error.problem not in self.notes:
                self.notes.append(error.problem)
            return None

    async def _answer(self, query: Query) -> Answers:
        """Return the stored answers to a query, or else ask the sites."""
        format = self._formats[query.statistic]
        arguments = format.pack_arguments(query.arguments)
        digest, asked = hash_query(format.kind, arguments), self._asked[query.statistic]
        asked.add(digest)
        if len(asked) > format.statistic.max_queries:
            raise StatisticsUnavailable(
                f"the study needs more than the {format.statistic.max_queries} queries for `{query.statistic}` that"
                " sites answer"
            )
        if load_answers(self._server, digest, format) is None:
            if self._failure is not None:  # nobody waits for the same site twice
                raise self._failure
            if not self._has_begun:
                await self._gather_sites()
            save_answers(self._server, digest, *await self._ask(format, arguments))
        answers = load_answers(self._server, digest, format)
        assert answers is not None
        return answers

    async def _gather_sites(self) -> None:
        """Wait for enough sites to connect, and choose the clients that receive the first query."""
        server = self._server
        if self._sums.has_noise:
            raise StatisticsUnavailable(f"no statistics are computed: {REASONS[Reason.NOISE]}")
        until, ready = server.now() + self._patience, None
        while True:
            present = await self._attempts.find_present()
            if len(present) >= self._least:
                ready = server.now() + self._gathering if ready is None else ready
                if server.now() >= ready or not set(range(server.size)).difference(present, server.gone()):
                    break
            elif server.now() >= until:
                hint = "start the others, and `quorate resume` continues the run"
                if len(present) >= max(self._sums.least, 1):  # a resumed run keeps its recipe
                    hint += "; or lower `cohort` in [program], and begin a new run"
                problem = (
                    f"the study needs {self._least} sites, and has {len(present)} after {self._patience:g} seconds"
                )
                raise NoClientsLeft(problem, hint)
            await server.arrivals(ready if ready is not None and len(present) >= self._least else until)
        self.sites, self._has_begun = list(present), True
        counting_rows = sum(COUNTS_ROWS in server.facts(client) for client in present)
        if counting_rows:
            self.notes.append(
                f"At {counting_rows} of {len(present)} sites, limits such as `min_cell` count rows, not people. If a"
                " person can have several rows, name the column `person` in [plan] or in the sites' rules."
            )
        self._note_left_out(sorted(set(range(server.size)).difference(present)), "not connected")

    async def _ask(self, format: Format, arguments: Mapping[str, tuple[Tensor]]) -> tuple[Tensor, dict[int, Tensor]]:
        """Repeat a query until all sites have answered it; return the sum, and each site's own values."""
        server, errors, refusals = self._server, 0, 0
        until, missing = server.now() + self._patience, dict[int, Missing]()
        for _ in range(_MOST_ATTEMPTS):
            may_leave = self._optional and not self._is_fixed
            if not self.sites:
                raise StatisticsUnavailable("no statistics are computed: no site has answered")
            absent = await self._wait_for_sites(server.now() if may_leave else until)
            if absent and not may_leave:
                missing = {site: missing.get(site, Missing("absent", "it is not connected")) for site in absent}
                break
            try:
                if absent:
                    raise Incomplete(dict.fromkeys(absent, Missing("absent", "not connected")))
                return await self._attempts.run(format, arguments, self.sites, may_leave, self._freeze_sites)
            except Incomplete as error:
                missing = error.missing
            if self._optional and not self._is_fixed:
                self.sites = [site for site in self.sites if site not in missing]
                for why in dict.fromkeys(each.why for each in missing.values()):
                    self._note_left_out(sorted(site for site, each in missing.items() if each.why == why), why)
                continue
            causes = {each.cause for each in missing.values()}
            errors, refusals = errors + ("error" in causes), refusals + ("refusal" in causes)
            if "withheld" in causes or errors >= _MOST_ERRORS or refusals >= _MOST_REFUSALS:
                raise StatisticsUnavailable(
                    f"not all sites of the study have answered a query for `{format.statistic.name}`:"
                    f" {_format_missing(missing)}",
                    "the sites' logs have the details; once the cause is removed there, `quorate resume` continues the"
                    " run; a changed recipe needs a new run",
                )
            if "refusal" in causes:  # a server that is restored from a backup repeats numbers that sites have used
                self._attempts.skip(2**refusals)
            elif server.now() >= until:
                break
        self._failure = NoClientsLeft(
            f"the study has waited {self._patience:g} seconds for its sites, all of which must be in each sum:"
            f" {_format_missing(missing)}",
            "start them again, and `quorate resume` continues the run; or raise `patience`, and begin a new run",
        )
        raise self._failure

    async def _wait_for_sites(self, until: float) -> list[int]:
        """Wait until all sites are present or the server's clock reaches `until`; return the sites that are absent."""
        while True:
            absent = sorted(set(self.sites).difference(await self._attempts.find_present()))
            if not absent or self._server.now() >= until:
                return absent
            await self._server.arrivals(until)

    def _freeze_sites(self) -> None:
        """Freeze the set of sites before the first sum is revealed.

        Sums over different sets would expose a site.
        """
        if self._is_fixed:
            return
        if not self.has_sums:
            self.notes.append(
                f"there are no pooled figures: a secure sum needs {self._sums.least} sites, and the statistics have"
                f" {len(self.sites)}"
            )
        self._server.note(_SITES, json.dumps({"sites": self.sites, "notes": self.notes}))
        self._is_fixed = True

    def _note_left_out(self, clients: Sequence[int], why: str) -> None:
        """Append a sentence to `notes` that names the clients left out of the statistics, and the reason."""
        if clients:
            named = ", ".join(map(str, clients[:_NAMED]))
            more = f" and {len(clients) - _NAMED} others" if len(clients) > _NAMED else ""
            self.notes.append(f"the statistics leave out client{'s' * (len(clients) > 1)} {named}{more}: {why}")


def _format_missing(missing: Mapping[int, Missing]) -> str:
    """Format the first few missing sites and their reasons for an error message."""
    return "; ".join(f"client {site}: {each.why}" for site, each in sorted(missing.items())[:_NAMED])
