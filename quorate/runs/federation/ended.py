"""Answers from a run folder after its server has exited: the last status, and notices to clients that still wait."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from quorate.core.jsonl import read_lines
from quorate.engines.grpc.control_plane import Status
from quorate.federated.round_log import excluded_clients
from quorate.federated.validation.comparison import participation_counts
from quorate.network.identity import client_registry
from quorate.network.identity.credentials import ServerIdentity
from quorate.network.signals import run_until_signal
from quorate.runs import run_folder
from quorate.runs.federation.handshake import log_to_stderr
from quorate.runs.federation.operators import Ports
from quorate.runs.federation.relayed import relayed_server
from quorate.runs.federation.server import notify_absent_clients

_STATES = {"finished": "over", "stopped": "stopped", "failed": "failed"}


def _describe_run(where: Path, facts: Mapping[str, Any]) -> Status:
    """Return the last status of a recipe's run that has ended, given its `run.json`."""
    result = facts["result"] or {}
    last = (read_lines(where / "metrics.jsonl") or [{}])[-1]
    recipe = run_folder.read_run_recipe(where)
    done = result.get("steps", last.get("step", 0))
    total = recipe.program.keywords.get("rounds", recipe.steps)
    return Status(
        str(where.resolve()),
        _STATES[facts["status"]],
        done,
        total,
        result.get("clock_seconds", last.get("clock_seconds", 0.0)),
        0.0 if result else None,
        result.get("accuracy", last.get("accuracy")),
        (),
        facts["error"] or "",
        tuple(sorted({each["client"] for each in excluded_clients(where)})),
    )


def list_participations(runs: Path, identity: Path) -> list[dict[str, Any]]:
    """List a federation's runs below a folder, each with `run`, `id`, and the number of `rounds` per client.

    In a program without rounds, all clients take part, and count 1.

    Args:
        identity: the federation's folder.
    """
    found = []
    for path in sorted(runs.glob("**/run.json")):
        facts = run_folder.read(path.parent)
        if facts.get("identity") != str(identity.resolve()):
            continue
        counts = (
            participation_counts(path.parent, facts["workers"])[1] if facts.get("federated") else [1] * facts["workers"]
        )
        if facts["recipe"] is None and not facts.get("federated"):
            names = Counter(
                name for line in read_lines(path.with_name("metrics.jsonl")) for name in line["worker_steps"]
            )
            counts = [names[each.name] for each in client_registry.read(identity).clients]
        rounds = {str(client): count for client, count in enumerate(counts) if count}
        found.append({"run": str(path.parent), "id": facts["id"], "rounds": rounds})
    return found


def inform_clients(where: Path) -> None:
    """Serve a finished run once more to tell waiting clients that it is over, including clients that restarted.

    This takes `reconnect_grace` seconds, or less if all clients that took part connect before. Runs without clients on
    other machines, and those whose federation is not on this machine, are left alone.

    Raises:
        RunError: if the server can't listen.
    """
    facts = run_folder.read(where)
    identity = facts.get("identity")
    if facts.get("here") or identity is None or not Path(identity).is_dir():
        return
    server, ports, recipe = (
        ServerIdentity.load(Path(identity)),
        Ports(**facts["ports"]),
        run_folder.read_run_recipe(where),
    )
    address = ports.resolve_addresses(server)[0]
    with run_folder.lock_folder(where):
        if recipe.plan(recipe.workers).federated:
            run_until_signal(notify_absent_clients(where, recipe, server, address, log_to_stderr, started_again=True))
        else:
            run_until_signal(relayed_server.notify_waiting_clients(where, recipe, server, address, log_to_stderr))
