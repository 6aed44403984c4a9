"""Merges the traces of all real workers into one summary."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Container
from typing import Any

from torch.distributed.distributed_c10d import Store

from quorate.engines.processes.json_gathering import gather_json
from quorate.engines.trace import Trace

_POLL_INTERVAL = 0.05  # seconds between two reads of the store


def gather_trace(trace: Trace) -> dict[str, Any]:
    """All-gather the traces of all ranks; every rank calls this, after the program."""
    return _merge_summaries(gather_json(trace.summary(), "the trace"))


def collect_trace(trace: Trace, rank: int, store: Store, failed: Callable[[], Container[int]]) -> dict[str, Any]:
    """Gather the traces of all live ranks through a store; every rank calls this, after the program.

    Args:
        store: shared by all ranks.
        failed: returns the ranks that have failed.

    Returns:
        The summary on rank 0, {} on the others.
    """
    store.set(f"trace/{rank}", json.dumps(trace.summary()))
    if rank != 0:
        return {}
    parts: dict[int, dict[str, Any]] = {}
    while missing := [each for each in range(trace.size) if each not in parts]:
        for each in missing:
            if store.check([f"trace/{each}"]):
                parts[each] = json.loads(store.get(f"trace/{each}"))
            elif each in failed():
                parts[each] = Trace(trace.size).summary()
        time.sleep(_POLL_INTERVAL)
    return _merge_summaries([parts[each] for each in range(trace.size)])


def _merge_summaries(parts: list[dict[str, Any]]) -> dict[str, Any]:
    """Merge the trace summaries of all ranks into the summary of the whole run."""
    workers = [part["workers"][rank] for rank, part in enumerate(parts)]
    received: dict[int, int] = {}
    for _, dst, count, _ in (link for part in parts for link in part["links"]):
        received[dst] = received.get(dst, 0) + count
    for worker in workers:
        worker["received_bytes"] = received.get(worker["rank"], 0)
    until = min(part["timeline"]["until"] for part in parts)
    intervals = [
        each
        for rank, part in enumerate(parts)
        for each in part["timeline"]["intervals"]
        if each[0] == rank and each[2] < until
    ]
    timeline: dict[str, Any] = {"until": until, "intervals": intervals}
    if passes := [each for part in parts for each in part["timeline"].get("passes", ())]:
        timeline["passes"] = passes
    return {
        "size": len(parts),
        "seconds": max(part["seconds"] for part in parts),
        "workers": workers,
        "links": sorted(link for part in parts for link in part["links"]),
        "timeline": timeline,
    }
