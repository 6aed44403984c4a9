"""Remembers why clients have failed, for the result of a run or the error that ends it."""

from __future__ import annotations

from pathlib import Path

from quorate.core.errors import Diverged, RunError
from quorate.core.terminal import escape_line
from quorate.federated import ClientFailure, NoClientsLeft
from quorate.federated.round_log import read_rounds

_LISTED = 3  # reasons that an error lists
_RESUME = "`quorate resume` continues from the last checkpoint"


class _ClientsDiverged(Diverged, NoClientsLeft):
    """Too few clients reply, because their losses or updates are not finite."""


class FailureLog:
    """The latest failure of each client that has had no accepted reply since."""

    def __init__(self) -> None:
        self._failures: dict[int, ClientFailure] = {}
        self._errors: dict[int, ClientFailure] = {}  # of the current round

    def begin_round(self) -> None:
        """Stop treating earlier errors as the cause of missing replies: the run has got past them."""
        self._errors.clear()

    def record(self, failure: ClientFailure) -> None:
        """Remember a failure."""
        self._failures.pop(failure.client, None)
        self._failures[failure.client] = failure
        if failure.sent_nothing or failure.malicious:
            self._errors[failure.client] = failure

    def forget(self, client: int) -> None:
        """Forget the failures of a client whose reply was accepted."""
        self._failures.pop(client, None)
        self._errors.pop(client, None)

    def build_error(self, place: str, problem: str, advice: str) -> NoClientsLeft:
        """Build the error for a run that has waited for replies in vain; it begins with the clients' errors, if any.

        Args:
            place: the round or step, such as "round 3".
            problem: the description for the case that clients are merely absent.
            advice: the hint for that case.
        """
        if self._errors:
            return self._blame_errors(place, "too few clients are left")
        latest = list(self._failures.values())[-_LISTED:]
        if latest:
            reasons = "; ".join(f"client {each.client}: {each.why}" for each in latest)
            problem += f"; the last failures: {reasons}"
        return NoClientsLeft(f"{place}: {problem}", f"{advice}; {_RESUME}")

    def add_cause(self, place: str, error: RunError) -> RunError:
        """Return an error that begins with the clients' errors that have led to `error`; `error` if there are none."""
        if not self._errors:
            return error
        return self._blame_errors(place, error.problem)

    def _blame_errors(self, place: str, consequence: str) -> NoClientsLeft:
        """Build an error that lists the clients' errors, the most frequent one first."""
        clients_by_reason: dict[str, list[int]] = {}
        for client, failure in sorted(self._errors.items()):
            clients_by_reason.setdefault(failure.why, []).append(client)
        frequent = sorted(clients_by_reason.items(), key=lambda item: -len(item[1]))
        causes = "; ".join(f"{_name_clients(clients)}: {why}" for why, clients in frequent[:_LISTED])
        problem = f"{place}, {causes}; as a result, {consequence}"
        hint = f"correct the clients' errors; {_RESUME}"
        if any(each.diverged for each in self._errors.values()):
            return _ClientsDiverged(problem, hint)
        return NoClientsLeft(problem, hint)


def describe_errors(folder: Path) -> str | None:
    """Return a sentence on the clients' errors that a run has survived; None if there were none."""
    rounds = read_rounds(folder)
    errors = [(line["round"], each) for line in rounds for each in line["gone"] if each.get("error")]
    if not errors:
        return None
    clients = list(dict.fromkeys(each["client"] for _, each in errors))
    affected = len({round for round, _ in errors})
    first = escape_line(errors[0][1]["why"])
    return (
        f"in {affected} of {len(rounds)} rounds, {_name_clients(clients)} sent an error instead of an update: {first}"
    )


def _name_clients(clients: list[int]) -> str:
    """Name the first of the clients that have the same error, and count the others."""
    if len(clients) == 1:
        return f"client {clients[0]}"
    return f"client {clients[0]} (and {len(clients) - 1} more)"
