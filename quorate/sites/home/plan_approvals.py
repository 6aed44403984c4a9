"""The analysis plans that a site's operator has approved.

Files:
    plans/ID.json: A `PlanApproval`, under the hash of its plan. Without this file, the plan's studies wait.
"""

from __future__ import annotations

from pathlib import Path

from pydantic import BaseModel, ValidationError

from quorate.core.files import sync_folder, write_atomically


class PlanApproval(BaseModel):
    """Who has approved a plan, when, and with which training run it was shown.

    Args:
        true_values: Whether the approval covers true values; None if nobody was asked, as in an approval of 0.6.
    """

    by: str
    time: str
    training: str
    true_values: bool | None = None


def read_approval(home: Path, plan: str) -> PlanApproval | None:
    """Return the approval of the plan with this hash; None if there is none, or it is damaged."""
    try:
        return PlanApproval.model_validate_json(_find_path(home, plan).read_bytes())
    except (FileNotFoundError, ValidationError):
        return None


def save_approval(home: Path, plan: str, approval: PlanApproval) -> None:
    """Store a plan's approval."""
    path = _find_path(home, plan)
    path.parent.mkdir(exist_ok=True)
    write_atomically(path, approval.model_dump_json().encode())


def remove_approval(home: Path, plan: str) -> None:
    """Remove a plan's approval, so that a crash can't bring it back."""
    path = _find_path(home, plan)
    path.unlink()
    sync_folder(path.parent)


def _find_path(home: Path, plan: str) -> Path:
    return home / "plans" / f"{plan}.json"
