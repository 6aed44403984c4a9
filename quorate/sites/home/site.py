"""A site's persistent records, in its home folder, of the training runs in which it was asked to take part.

Files:
    trainings/ID.toml, ID.json: each training's recipe, and a `Training`.
    trainings/ID.queries: the SHA-256 of each different query for a statistic that the site has answered.
    events.jsonl: what happened, a line each: `time`, `training`, `text`, and `problem`, whether it needs attention.
    site.json: as whom it attends, and where it has its data and rules; see `Setup`.
    sent.jsonl: each reply that has left this site: `time`, `training`, `round`, `kind`, `bytes`,
        `sha256`, the `numbers` that it holds besides, such as a loss, the `people` that it rests on, and its
        `protection`; of statistics, also their `content` in words.
    account.json: the privacy account; see `quorate.sites.home.account`.
    people/: whom the site has answered about; see `quorate.sites.disclosure.overlaps.memory`.
    plans/: the approved analysis plans; see `quorate.sites.home.plan_approvals`.
    restorations.jsonl: the `time` of each start at which a copy of the account has shown that the home was older.
    attending: locked while a process attends.
"""

from __future__ import annotations

import getpass
import json
import re
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import BaseModel, ConfigDict, ValidationError

from quorate.core.errors import RecipeError
from quorate.core.files import write_atomically
from quorate.core.jsonl import append_line, read_lines
from quorate.core.log import Problem
from quorate.sites.home.plan_approvals import (
    PlanApproval,
    read_approval,
    remove_approval,
    save_approval,
)
from quorate.sites.home.records import Spent as Spent
from quorate.sites.home.records import Training as Training
from quorate.sites.home.rules import DELTA

if TYPE_CHECKING:  # the account needs torch, which a command that only reads the log should not wait for
    from quorate.sites.home.account import Entry

HINT = "correct the rules or the data; this site looks at them again each minute"
_NO_TRUE_VALUES = (
    "a person at this site has refused true values that can expose somebody: exclude extreme and unusually precise"
    " values with `rows`, or leave out their column and `medians`"
)
_NO_METRICS = "a person at this site has refused true values; a repetition runs without metrics"
HAS_SENT = ("training", "ended", "failed")
"""States of training runs that may have used this site's data."""
STATISTICS, MASKS = "statistics", "masks"
"""Kinds in the list of sent messages: answers to queries for statistics, and the keys and shares for their sums."""


class Setup(BaseModel):
    """The site's identity, server addresses, and paths of data and rules.

    Args:
        client: the site's name in the federation.
        federation: the federation's name.
        server: the addresses of the federation's server.
        data: the folder of the site's data.
        rules: path of the site's rules file.
        delta: the delta of these rules.
    """

    model_config = ConfigDict(extra="ignore", frozen=True)

    client: str = ""
    federation: str = ""
    server: tuple[str, ...] = ()
    data: str = ""
    rules: str = ""
    delta: float = DELTA


def now() -> str:
    """Return the current time as an ISO 8601 timestamp in UTC."""
    return datetime.now(UTC).isoformat(timespec="seconds")


class Site:
    """The home folder of a site.

    Args:
        home: the site's home folder, which `quorate federation attend` creates.
    """

    def __init__(self, home: Path) -> None:
        """Refer to the home folder that holds a site's records of training runs; nothing is read yet."""
        self.home, self._trainings = home, home / "trainings"

    def create(self) -> None:
        """Create the home folder and its `trainings` subfolder, if they are missing."""
        self._trainings.mkdir(parents=True, exist_ok=True)

    def set_up(self, setup: Setup) -> None:
        """Save the site's identity, server addresses and paths to `site.json`."""
        write_atomically(self.home / "site.json", f"{setup.model_dump_json(indent=1)}\n".encode())

    @property
    def setup(self) -> Setup:
        """The setup with which the site last connected; empty if it is missing or damaged."""
        try:
            return Setup.model_validate_json((self.home / "site.json").read_bytes())
        except (FileNotFoundError, ValidationError):
            return Setup()

    def recipe(self, id: str) -> Path:
        """Return the file of a training's recipe."""
        return self._trainings / f"{id}.toml"

    def queries(self, id: str) -> Path:
        """Return the file that lists the queries for statistics which the site has answered in a training."""
        return self._trainings / f"{id}.queries"

    def save(self, training: Training) -> None:
        """Write the record of a training run."""
        write_atomically(self._trainings / f"{training.id}.json", f"{training.model_dump_json(indent=1)}\n".encode())

    def load(self, id: str) -> Training | None:
        """Read the record of a training run; None if it is missing or damaged."""
        try:
            return Training.model_validate_json((self._trainings / f"{id}.json").read_bytes())
        except (FileNotFoundError, ValidationError):
            return None

    def trainings(self) -> list[Training]:
        """Return the records of all training runs, in the order in which they were offered."""
        found = [self.load(path.stem) for path in self._trainings.glob("*.json")]
        return sorted((each for each in found if each is not None), key=lambda each: (each.offered, each.id))

    def list_damaged(self) -> list[Path]:
        """Return the records of trainings that can't be read, which `trainings` leaves out."""
        return [path for path in sorted(self._trainings.glob("*.json")) if self.load(path.stem) is None]

    def find_training(self, name: str) -> Training:
        """Return the training run with this id, or else the most recent one with this name.

        Raises:
            RecipeError: if there is none.
        """
        trainings = self.trainings()
        found = [each for each in trainings if each.id == name] or [each for each in trainings if each.name == name]
        if not found:
            known = ", ".join(f"`{each.name}`" for each in trainings[-5:]) or "none yet"
            raise RecipeError(f"this site knows no training `{name}`", f"the last ones: {known}")
        return found[-1]

    def decide(self, name: str, refuse: bool, why: str = "", who: str = "") -> Training:
        """Record that a person has approved or refused a training run.

        Args:
            name: name or id of the training run.
            who: name of the person who decides; "": the user of this process.

        Raises:
            RecipeError: if the training run is not open to a person's decision.
        """
        training = self.find_training(name)
        if not refuse and name != training.id:
            self._require_unique_name(training)
        approval = read_approval(self.home, training.plan) if training.plan else None
        approves_plan = bool(training.plan) and approval is None
        if approves_plan and not refuse and training.state in ("cancelled", "ended"):
            self._approve_plan(training, who or getpass.getuser())
            return training
        if training.withheld_results is not None and not refuse and training.state == "ended":
            return self._approve_withheld_results(training, who or getpass.getuser())
        if training.state == "offered":
            raise RecipeError(
                f"the training `{training.name}` is not waiting for a decision yet: the site has still to check it",
                'that can take minutes while other studies run; try again when the log says "waits for you"',
            )
        if training.state not in ("asked", "accepted") and not (training.state == "refused" and training.decided_by):
            raise RecipeError(f"the training `{training.name}` is not waiting for a decision: it is {training.state}")
        if training.state == "refused" and training.decided_by == "rules" and not (training.is_waiting or refuse):
            raise RecipeError(f"`{training.name}` can't begin here: {training.details or training.why}", HINT)
        if approval is not None and approval.true_values is None and training.true_values == "asked":
            # The question was whether an approval of 0.6 also covers true values. Either answer holds for the plan.
            if refuse:
                self._save_plan(training, approval.model_copy(update={"true_values": False}))
                why = why or _NO_METRICS
            else:
                approves_plan = True
        if training.true_values and not refuse:
            training.true_values = "approved"
        if refuse:
            if training.true_values == "approved":
                training.true_values = "asked"
            if training.overlap is not None and training.overlap.covers == ("True values",):
                training.true_values = "refused"
                why = why or _NO_TRUE_VALUES
            training.approved_overlaps = ()
        elif training.overlap is not None:
            training.approved_overlaps += (training.overlap,)
        training.overlap = None
        training.details = ""
        training.decided_by = who or getpass.getuser()
        training.decided = now()
        training.approved_by = "" if refuse else training.decided_by
        training.state = "refused" if refuse else "accepted"
        training.why = (why or "a person at this site has refused") if refuse else ""
        if approves_plan and not refuse:
            self._approve_plan(training, training.decided_by)
        self.save(training)
        self.note(f"{'refused' if refuse else 'approved'} by {training.decided_by}", training.id)
        return training

    def _approve_withheld_results(self, training: Training, who: str) -> Training:
        """Approve the true values of a run that has ended without them, for its repetitions on the same files."""
        assert training.withheld_results is not None
        training.approved_overlaps += (training.withheld_results,)
        training.withheld_results = None
        self.save(training)
        self.note(f"{who} has approved true values for its repetitions", training.id)
        return training

    def _approve_plan(self, training: Training, who: str) -> None:
        """Approve the analysis plan of a training run."""
        was_told = training.true_values in ("asked", "approved")
        self._save_plan(training, PlanApproval(by=who, time=now(), training=training.id, true_values=was_told))
        self.note(f"{who} has approved its analysis plan {training.plan[:12]}, for all studies within it", training.id)

    def _save_plan(self, training: Training, approval: PlanApproval) -> None:
        """Store the approval of a training run's plan, and have its other waiting studies checked again."""
        save_approval(self.home, training.plan, approval)
        for other in self.trainings():
            if other.plan == training.plan and other.id != training.id and other.state == "asked":
                other.state = "offered"
                self.save(other)

    def _withdraw_plan(self, name: str, who: str = "") -> Training:
        """Withdraw the approval of a training run's analysis plan. Its studies wait again, and a running one stops.

        Raises:
            RecipeError: if it has no approved plan.
        """
        training = self.find_training(name)
        if not training.plan or read_approval(self.home, training.plan) is None:
            raise RecipeError(f"`{training.name}` has no approved analysis plan", "--refuse refuses a single training")
        remove_approval(self.home, training.plan)
        who = who or getpass.getuser()
        self.note(f"{who} has withdrawn the approval of its analysis plan {training.plan[:12]}", training.id)
        for other in self.trainings():
            if other.plan == training.plan and other.state != "training":
                other.approved_overlaps = ()
                other.withheld_results = None
                other.request["Plan withdrawn"] = f"by {who}, {now()}"
                if other.state == "accepted" or other.is_waiting:
                    other.state = "offered"
                self.save(other)
        return training

    def _require_unique_name(self, training: Training) -> None:
        """Refuse an approval by name if the person may have been shown another recipe under that name."""
        for other in self.trainings():
            if other.name != training.name or other.recipe_sha256 == training.recipe_sha256:
                continue
            if other.state != "ended" and (other.decided_by != "rules" or other.is_waiting):
                raise RecipeError(
                    f"the server has offered different recipes under the name `{training.name}`",
                    f"read the request in `quorate federation log`, and approve it by its id, such as {training.id}",
                )

    def note(self, text: str, training: str = "") -> None:
        """Append an event to `events.jsonl`."""
        line = {"time": now(), "training": training, "text": str(text), "problem": isinstance(text, Problem)}
        append_line(self.home / "events.jsonl", json.dumps(line))

    def note_sent(self, training: str, **facts: Any) -> None:
        """Add a reply to the list of what has left this site."""
        append_line(self.home / "sent.jsonl", json.dumps({"time": now(), "training": training, **facts}))

    def note_restoration(self) -> None:
        """Record that the home has turned out to be older than its privacy account."""
        append_line(self.home / "restorations.jsonl", json.dumps({"time": now()}))

    def list_restorations(self) -> list[str]:
        """Return the times at which the home has turned out to be older than its privacy account."""
        return [str(each.get("time", "")) for each in read_lines(self.home / "restorations.jsonl")]

    def events(self) -> Sequence[dict[str, Any]]:
        """Return the site's events, the oldest first."""
        return read_lines(self.home / "events.jsonl")

    def sent_messages(self) -> Sequence[dict[str, Any]]:
        """Return the records of all messages that have left this site, the oldest first."""
        return read_lines(self.home / "sent.jsonl")

    def has_sent(self, id: str) -> bool:
        """Return whether this site has sent any message for the training run `id`."""
        return any(each["training"] == id for each in self.sent_messages())

    def report(self, training: Training) -> Path:
        """Return the path of a training run's report for the data protection officer, creating its folder."""
        folder = self.home / "reports"
        folder.mkdir(exist_ok=True)
        return folder / f"{re.sub(r'[^A-Za-z0-9_-]+', '-', training.name)[:80]}-{training.id[:4]}.html"

    def write_heartbeat(self) -> None:
        """Write the current time to the heartbeat file, to show that the site's process is alive."""
        (self.home / "alive").write_text(now())

    def remove_heartbeat(self) -> None:
        """Delete the heartbeat file, to mark a clean shutdown."""
        (self.home / "alive").unlink(missing_ok=True)

    def last_heartbeat(self) -> str:
        """Return the last heartbeat of a process that did not shut down cleanly; "" if there is none."""
        path = self.home / "alive"
        return path.read_text() if path.exists() else ""

    def account(self) -> dict[str, Entry]:
        """Return the entries of the site's privacy account, with those for trainings of version 0.3.

        Raises:
            DataError: if it is damaged.
        """
        from quorate.sites.home.account import Account, merge

        return merge(Account(self.home).read(), self.rebuild_account())

    def rebuild_account(self) -> dict[str, Entry]:
        """Return the entries for what the site has sent before it kept an account."""
        from quorate.sites.home.old_account import rebuild_entries

        old = [each for each in self.trainings() if each.started and not each.accounted]
        return rebuild_entries(old, self.sent_messages(), self.recipe) if old else {}

    def spent_epsilon(self) -> Spent:
        """Return the epsilon that the site has spent, at the delta of its rules.

        Raises:
            DataError: if the account is damaged.
        """
        from quorate.sites.home.account import compute_spent

        return compute_spent(self.account().values(), self.setup.delta)
