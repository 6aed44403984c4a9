"""The type of a run's `run.json`; `quorate.runs.run_folder.create` describes its keys."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, Required, TypedDict


class RunFacts(TypedDict, total=False):
    """The content of `run.json`. Runs of all releases have the required keys."""

    # How the run was started
    quorate: str
    torch: str
    python: str
    started: str
    identifier: str
    recipe_sha256: str
    code_sha256: dict[str, str]
    statements_sha256: dict[str, str]
    recipe: Required[str]
    recipe_folder: Required[str]
    data: Required[str | None]
    engine: Required[str]
    simulated: bool
    workers: Required[int]
    rank: int
    device: str
    threads: int
    seed: int
    batching: Literal["exact", "vectorised"] | None
    schedule: str
    without_report: str
    proof: dict[str, Any]

    # What it trains
    program: str
    task: str
    workload: str
    objective: str
    parameters: int
    splits: str
    rules: list[str]
    base_model: dict[str, Any]
    samples_digest: str
    test_targets_digest: str
    data_notes: list[str]
    data_warnings: list[str]
    changed_rows: str
    skipped: dict[str, Any]
    self_check: dict[str, Any]
    hostile: list[int]
    adaptive: dict[str, Any]
    pipeline: dict[str, Any]
    choice: list[dict[str, Any]]
    measured_links: list[dict[str, Any]]

    # How it has ended
    status: Required[Literal["running", "finished", "failed", "stopped"]]
    result: Required[dict[str, Any] | None]
    error: str | None
    ended_early: str | None
    not_measured: dict[str, str]
    higher_is_better: dict[str, bool]
    selected_on: Literal["validation", "test"]
    selection_warning: str
    tokens_per_second: float
    one_by_one_because: list[str]
    diagnosis: dict[str, Any]

    # Elastic runs
    address: str
    host: str
    token: str
    minimum: int
    respawn: bool

    # Federations
    federated: bool
    here: bool
    id: str
    identity: str
    control: str
    shown: dict[str, Any]
    ports: dict[str, Any]
    readers: list[Any]
    encryption_library: str
    privacy_run: str
    spent_max_epsilon: float | None
    comparison: dict[str, Any]
    evaluation: dict[str, Any]
    regression: dict[str, Any]
    excluded: list[int]
    volunteers: dict[str, Any]


def is_simulated(facts: Mapping[str, Any]) -> bool:
    """Return whether a run's engine has declared itself a simulation; runs before 0.5 record only the engine's name."""
    return bool(facts.get("simulated", facts.get("engine") == "simulator"))
