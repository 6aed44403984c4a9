"""Rounds and clients of a federation, its baselines, and who could read what."""

from __future__ import annotations

from collections.abc import Iterator

from quorate.core import units
from quorate.runs.report import federation
from quorate.runs.report.figures import Picture
from quorate.runs.report.markup import macros
from quorate.runs.report.rounds import MEASURES, parse_comparison, read_run_rounds
from quorate.runs.report.run_record import RunRecord


def pictures(record: RunRecord) -> Iterator[Picture]:
    """Yield the figures of a federation's rounds and clients."""
    yield from federation.pictures(record)


def tables(record: RunRecord) -> Iterator[str]:
    """Yield excluded clients, the checks of proofs, the comparison with the baselines, and who could read what."""
    yield _list_exclusions(record)
    yield _summarize_proofs(record)
    yield _comparison_table(record)
    yield _readers_table(record)


def _list_exclusions(record: RunRecord) -> str:
    """Return an HTML table of the clients that were excluded from the run; "" if there are none."""
    rows = [
        (f"client {client}", f"in round {units.count(each.number)}: {why}")
        for each in read_run_rounds(record.folder)
        for client, why in each.excluded
    ]
    return str(macros().table_section("Excluded clients", (), rows, [], "text")) if rows else ""


def _summarize_proofs(record: RunRecord) -> str:
    """Return an HTML table of checked uploads and the size of a forgery that can pass; "" without encrypted proofs."""
    points = [point for point in record.metrics if "checked" in point]
    if not points:
        return ""
    checked = units.count(sum(point["checked"] for point in points))
    rows = [("checked uploads", f"{checked} in {units.count(len(points))} recorded rounds")]
    if tolerances := [point["proof_tolerance"] for point in points if "proof_tolerance" in point]:
        passes = f"passes a check with a probability of about 0.8 x {max(tolerances):.2g} / e"
        rows.append(("a forgery of norm e", passes))
    note = (
        "The proofs show that the rows are those committed, not that they are true. Losses are not proven, nor are"
        " uploads that were not drawn for a check. The key holder is trusted for its verdicts. No third party has"
        " audited the method."
    )
    return str(macros().table_section("Encrypted proofs", (), rows, [note], "text"))


def _comparison_table(record: RunRecord) -> str:
    """Return an HTML table that compares a federation with local-only and centralised training; "" if there is none."""
    if "comparison" not in record.facts:
        return ""
    found = parse_comparison(record.facts)
    if found is None:
        return ""
    heads = [name.replace("_", " ") for name in ("", *MEASURES)]
    rows = [
        [name, *(units.count(row.get(key)) if key == "clients" else units.share(row.get(key)) for key in MEASURES)]
        for name, row in found.rows.items()
    ]
    reading = (
        f"{found.measure} of the federated model, of local-only training (`alone`: each client on its own data), and of"
        f" centralised training (`pooled`: on all data in one place). Each client is tested on {found.tested_on}. The"
        " deciles are the means over the tenth of the clients with the worst and the best results."
    )
    title = "Federated, local-only and centralised training"
    return str(macros().table_section(title, heads, rows, [reading, *found.notes]))


def _readers_table(record: RunRecord) -> str:
    """Return an HTML table of what each party of a federation could read; "" for other runs."""
    parties = record.facts.get("readers")
    if not isinstance(parties, dict) or not parties:
        return ""
    used = [len(each.fates["accepted"]) for each in read_run_rounds(record.folder)]
    notes = [f"The smallest of {len(used)} rounds had {min(used)} updates."] if used else []
    rows = [(party, macros().prose(learns)) for party, learns in parties.items()]
    return str(macros().table_section("Who could read what", (), rows, notes, "text"))
