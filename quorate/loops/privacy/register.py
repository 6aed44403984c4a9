"""The register of all runs in a party's ledger."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from quorate.loops.privacy.party_ledger import Entry, PartyLedger, Source
from quorate.privacy.differential.accounting import bound_epsilon


class Row(NamedTuple):
    """A training with all its restarts, or a preparation.

    Args:
        date: That of its first charge; "" if it is unknown.
        record: The name of its record for the officer.
        charges: Their number, by purpose.
        noise: The least noise multiplier of its charges.
        epsilon: That of the run alone, and `total` that of the ledger with all runs up to it.
    """

    date: str
    federation: str
    name: str
    record: str
    charges: dict[str, int]
    noise: float
    epsilon: float
    total: float


def list_runs(ledger: PartyLedger, delta: float, colluding: int) -> list[Row]:
    """Return the runs in the order of their first charges."""
    runs: dict[int | str, Counter[Entry]] = {}
    for entry, times in ledger.entries.items():
        source = ledger.sources.get(entry.run)
        key = source.training if source is not None and source.training else entry.run
        runs.setdefault(key, Counter())[entry] = times
    rows = []
    so_far: Counter[Entry] = Counter()
    for entries in runs.values():
        so_far.update(entries)
        first = next(iter(entries)).run
        source = ledger.sources.get(first, Source())
        charges: Counter[str] = Counter()
        for entry, times in entries.items():
            charges[entry.purpose] += times
        noise = min(each.release.noise_multiplier for each in entries)
        epsilon = bound_epsilon(ledger.sum_releases(colluding, entries), delta)
        total = bound_epsilon(ledger.sum_releases(colluding, so_far), delta)
        date = ledger.dates.get(first, "")
        rows.append(Row(date, source.federation, source.name, source.record, dict(charges), noise, epsilon, total))
    return rows
