"""What a training's sent messages expose, in words that several of the officer's pages share."""

from __future__ import annotations

from quorate.runs.report.officer_page import number
from quorate.sites.disclosure.exit_gate import SECURE_AGGREGATION
from quorate.sites.officer.processing import Processing


def describe_uncovered(found: Processing) -> str:
    """Return a sentence on the messages that the training's epsilon does not cover; "" if there are none."""
    count = found.count_without_noise()
    if not count:
        return ""
    return f"It does not cover {number(count, 'message')} without noise."


def describe_epsilon(found: Processing, epsilon: float) -> str:
    """Return an epsilon for a table's cell, with a second line on what it does not cover."""
    return f"{epsilon:.3g}\n{describe_uncovered(found)}".strip()


def describe_readable(found: Processing) -> str:
    """Return what the server can read in the messages that were sent."""
    parts = []
    is_masked = [SECURE_AGGREGATION in each.get("protection", ()) for each in found.messages]
    if any(is_masked) or (found.updates and found.is_masked):
        parts.append("the sum of all sites")
    if found.updates and not found.is_masked:
        parts.append("what this site has learnt")
    if found.has_revealed_sums:
        parts.append("this site's own sums")
    for message, has_mask in zip(found.messages, is_masked, strict=True):
        if message.get("kind") == "columns":
            parts.append("names of columns and categories")
        if message.get("kind") == "counts" and not has_mask and not found.is_masked:
            parts.append("this site's own counts")
        if "value" in message.get("numbers", {}) or "about this site alone" in message.get("content", ""):
            parts.append("figures about this site alone")
    if found.has_sent_rows:
        parts.append("it holds this site's rows, encrypted")
    return "; ".join(dict.fromkeys(parts)) or "no update and no statistic"
