"""Records the steps of a script's own Opacus in the party's ledger, and tells its accountant of all earlier ones."""

from __future__ import annotations

import inspect
from collections import Counter
from typing import Any

from quorate.core.errors import QuorateError
from quorate.loops.privacy.account import Account, require_unit
from quorate.loops.privacy.party_ledger import ALONE, PartyLedger
from quorate.privacy.differential.accounting import Release

_COLLUDING = 1  # for the earlier runs with shared noise, unless the officer's limit has another number
_AHEAD = 256  # steps that are compared with the limit at once

Steps = Counter[tuple[float, float]]
"""Their number, by noise multiplier and sampling rate."""


def find_accountant(optimizer: Any) -> tuple[Any, float]:
    """Return the accountant and the sampling rate that `make_private` has put into an optimizer's hook.

    Without that hook, there is no accountant, and each step counts as one with all rows.
    """
    hook = getattr(optimizer, "step_hook", None)
    names = inspect.getclosurevars(hook).nonlocals if inspect.isfunction(hook) else {}
    if not hasattr(names.get("self"), "history") or "sample_rate" not in names:
        return None, 1.0
    return names["self"], float(names["sample_rate"])


def _count_steps(accountant: Any) -> Steps:
    steps: Steps = Counter()
    for noise, rate, times in accountant.history:
        steps[float(noise), float(rate)] += times
    return steps


class OpacusLedger:
    """Keeps a ledger and the accountants equal.

    Raises:
        QuorateError: If the ledger is for people, not for rows.
    """

    def __init__(self, ledger: PartyLedger) -> None:
        require_unit(ledger, has_people=False)
        limit = ledger.limit
        if limit is not None and limit.has_people:
            raise QuorateError(
                f"the ledger `{ledger.path}` has a limit for each person, but Opacus protects each row",
                'use `privacy=quorate.DifferentialPrivacy(..., people=table["patient"])` in place of Opacus',
            )
        self._ledger = ledger
        self._account = None if limit is None else Account(ledger, limit)
        self._colluding = _COLLUDING if limit is None else limit.colluding
        self._allowed: tuple[Release | None, int] = (None, 0)

    def compare(self, optimizer: Any) -> None:
        """Give both the ledger and an optimizer's accountant the steps that only the other has."""
        accountant, _ = find_accountant(optimizer)
        if accountant is None:
            return
        counted = _count_steps(accountant)
        recorded: Steps = Counter()
        for release, times in self._ledger.sum_releases(self._colluding).items():
            recorded[release.noise_multiplier, release.drawn / release.among] += round(times)
        for (noise, rate), times in (counted - recorded).items():  # as from a checkpoint, or steps before the loop
            self._ledger.charge("opacus", Release(noise, "poisson", rate, 1), ALONE, False, times)
            self._allowed = (None, 0)
        if not recorded - counted:
            return
        steps = recorded | counted
        if accountant.mechanism() == "gdp" and len(steps) > 1:
            raise QuorateError(
                f"Opacus's accountant \"gdp\" can't count the other noises in the ledger `{self._ledger.path}`",
                'use `PrivacyEngine(accountant="prv")`',
            )
        accountant.history[:] = [(noise, rate, times) for (noise, rate), times in steps.items()]

    def pay(self, optimizer: Any) -> None:
        """Record the step that an optimizer is about to make, or raise if the officer's limit does not allow it."""
        self.compare(optimizer)
        accountant, rate = find_accountant(optimizer)
        if accountant is not None:
            rate *= optimizer.accumulated_iterations
        release = Release(float(optimizer.noise_multiplier), "poisson", rate, 1)
        if self._account is not None:
            known, allowed = self._allowed
            if known != release or not allowed:
                allowed = self._account.count_possible(release, _AHEAD)
            if not allowed:
                raise self._account.make_refusal("another step of Opacus")
            self._allowed = (release, allowed - 1)
        self._ledger.charge("opacus", release, ALONE, False)
