"""A site's records of a training run, and of the epsilon that the site has spent."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from pydantic import BaseModel, ConfigDict, Field

from quorate.sites.home.approval import Overlap

State = Literal["offered", "asked", "refused", "accepted", "cancelled", "training", "ended", "failed"]


class Training(BaseModel):
    """A site's record of one training run.

    Args:
        id: the id that the server has given its recipe.
        name: the training's name in the server's queue.
        purpose: the purpose that the recipe states.
        state: "offered": not decided yet; "asked": a person has to decide; "cancelled": by the server, before it began
            here; "training": since it has begun here.
        why: the rules that it breaks, or the kind of error; the server reads it.
        details: the whole error, which stays at the site.
        decided_by: "rules", or who has approved or refused it.
        approved_by: who has approved it, even if the rules have refused it afterwards.
        overlap: why the rules refuse it until a person approves; `details` has it in words.
        approved_overlaps: the overlaps that a person has approved, also for repetitions on the same files.
        true_values: "asked" if the question to a person says that true extreme values count, and "approved" once they
            have agreed to that. "refused" if they have refused just that; the site then asks for it separately.
        withheld_results: what a person can approve after the run, so that its repetitions get the metrics or medians
            that it has withheld.
        plan: the hash of its analysis plan, which a person approves for all its studies; "" without one.
        offered, decided, started, ended: when, as ISO 8601 in UTC; "" if it has not happened.
        task: the kind of task.
        reads_table, has_sequences: what the task declares, so that reports need not import it; see
            `quorate.tasks.TaskProperties`. Records before 0.5 lack them.
        named: the files, columns and pretrained models that the recipe names, under the keys "files", "columns" and
            "models".
        request: what the recipe asks of the site, as texts by title; empty unless a version from 0.5 has resolved it.
        recipe_sha256: the SHA-256 of the recipe that was checked and shown, to which an approval is bound.
        columns: the columns of tables that the task has received.
        withheld: the columns of these tables that it has not received.
        models: the pretrained models that it has loaded.
        rows: the number of samples that it trains on; None before the data are read.
        people: the number of people behind these samples; None if no column tells them apart.
        files: the files that the task has read, with the SHA-256 of each when the training run began here.
        accounted: whether the site has kept its privacy account since the run began; false in a record of 0.3.
        quorate: the version of Quorate that was used for training.
        epsilon: the limit at which the training ends; None: it has no differential privacy.
        warning: what a person should know before approving, and names in the rules that its files don't have.
        readers: what each party can read, by party.
        run: the folder below the home that holds its state and the model; "" before it has one.
        measures: the metrics of the trained model.
    """

    model_config = ConfigDict(extra="ignore")

    id: str
    name: str
    purpose: str = ""
    state: State = "offered"
    why: str = ""
    details: str = ""
    decided_by: str = ""
    approved_by: str = ""
    overlap: Overlap | None = None
    approved_overlaps: tuple[Overlap, ...] = ()
    true_values: Literal["", "asked", "approved", "refused"] = ""
    withheld_results: Overlap | None = None
    plan: str = Field(default="", pattern="^[0-9a-f]*$")
    offered: str = ""
    decided: str = ""
    started: str = ""
    ended: str = ""
    task: str = ""
    reads_table: bool = False
    has_sequences: bool = False
    named: dict[str, tuple[str, ...]] = Field(default_factory=dict)
    request: dict[str, str] = Field(default_factory=dict)
    recipe_sha256: str = ""
    columns: tuple[str, ...] = ()
    withheld: tuple[str, ...] = ()
    models: tuple[str, ...] = ()
    rows: int | None = None
    people: int | None = None
    files: dict[str, str] = Field(default_factory=dict)
    accounted: bool = False
    quorate: str = ""
    epsilon: float | None = None
    warning: str = ""
    readers: dict[str, str] = Field(default_factory=dict)
    run: str = ""
    measures: dict[str, float | None] = Field(default_factory=dict)

    @property
    def approver(self) -> str:
        """The person who has approved the training run; "" if nobody has."""
        by_person = self.decided_by not in ("", "rules") and self.state != "refused"  # as version 0.3 recorded it
        return self.approved_by or (self.decided_by if by_person else "")

    @property
    def is_waiting(self) -> bool:
        """Whether a person has to decide."""
        is_held = self.state == "refused" and self.decided_by == "rules" and self.overlap is not None
        return self.state == "asked" or is_held

    @property
    def can_be_checked_again(self) -> bool:
        """Whether a cancelled, failed or refused run may be checked again.

        A person's refusal holds until a person approves.
        """
        return self.state in ("cancelled", "failed") or (self.state == "refused" and self.decided_by in ("", "rules"))


@dataclass(frozen=True)
class Spent:
    """The epsilon that a site has spent.

    Args:
        total: The epsilon of all messages together.
        before: The amount by which `total` exceeds the epsilon of the last 365 days alone.
    """

    total: float = 0.0
    before: float = 0.0

    @property
    def year(self) -> float:
        """The epsilon of the messages of the last 365 days."""
        return self.total - self.before
