"""Follows the recipes in a queue's folder, and offers the usable ones to the clients."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property

from quorate.core.errors import RecipeError
from quorate.core.log import Problem
from quorate.network.background import describe
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import Recipe
from quorate.sites.protocol import LONGEST_NAME, MOST_OFFERED, Offer
from quorate.sites.queue.board import Board
from quorate.sites.queue.entries import OVER, Entry, Queue, now, read_recipe
from quorate.sites.queue.recipes import (
    compute_training_id,
    load_queued_recipe,
    min_clients_per_round,
    min_clients_to_start,
)

_SETTLING = 2.0  # seconds for which a recipe has to stay unchanged: half of a file may be valid, and lack [privacy]


@dataclass
class OpenTraining:
    """A waiting or running training run, with its parsed recipe.

    Args:
        offer: The offer that is sent to clients.
        needed: The number of clients that have to take part.
        clients: The size of the federation when the recipe was read.
        enough_since: Since when enough clients have been taking part, by `time.monotonic`; None: too few do.
        not_before: When it may begin again after an interruption.
        failures: How often it has ended with an error since the recipe was read.
        logged: The last log message about the decisions that it waits for.
    """

    entry: Entry
    recipe: Recipe
    offer: Offer
    needed: int
    clients: int
    enough_since: float | None = None
    not_before: float = 0.0
    failures: int = 0
    logged: str = ""
    _has_cohort: bool = False
    """Whether the recipe's file says with how many clients it may begin."""

    @cached_property
    def _is_study(self) -> bool:
        """Whether it computes statistics, all of whose sums need the same sites."""
        return not self.recipe.plan(self.recipe.workers).trains


def open_training(queue: Queue, entry: Entry, clients: int) -> OpenTraining:
    """Read a queue entry's recipe and build its offer; a run that has started uses the recipe in its run folder.

    Raises:
        Exception: of any kind, as a recipe can name code.
    """
    path = queue.folder / entry.recipe
    if len(entry.name) > LONGEST_NAME:
        raise RecipeError(f"a training's name has at most {LONGEST_NAME} characters", "rename the file")
    if queue.has_begun(entry.name):
        recipe = run_folder.read_run_recipe(queue.run(entry.name))
        needed = (
            min_clients_to_start(path, recipe)
            if queue.digests.get(entry.recipe) == entry.digest
            else min_clients_per_round(recipe)
        )
    else:
        recipe = load_queued_recipe(path, entry.name, clients)
        needed = min_clients_to_start(path, recipe)
    offer = Offer(
        id=compute_training_id(entry.name, entry.digest + entry.salt, recipe.workers),
        name=entry.name,
        recipe=recipe.to_toml(),
    )
    training = OpenTraining(entry, recipe, offer, needed, clients)
    if not queue.has_begun(entry.name):
        training._has_cohort = "cohort" in read_recipe(path)[1]["program"]
    elif training._is_study:
        training.needed = max(needed, int(recipe.program.keywords.get("cohort") or 0))
    return training


class Offers:
    """The waiting and running training runs of a queue, as they are offered to clients.

    Args:
        log: Is called with a text and the name of a training.
    """

    def __init__(self, queue: Queue, board: Board, log: Callable[[str, str], None]) -> None:
        """Create an empty record of the queue's waiting and running training runs, to offer them to clients."""
        self._queue, self._board, self._log = queue, board, log
        self.open = dict[str, OpenTraining]()
        """The trainings by name, in the order of the queue."""
        self.running = ""
        """The name of the training that runs."""
        self._changed = dict[str, float]()  # when the content of each recipe's file was new
        self._digests: dict[str, str] | None = None

    def refresh(self, clients: int) -> None:
        """Read the queue, and tell the clients of changes. A training whose recipe can't be used fails.

        Args:
            clients: The size of the federation.
        """
        if self._digests is None:
            self._digests = {each.recipe: each.digest for each in self._queue.entries()}
        entries, found = self._queue.refresh(), dict[str, OpenTraining]()
        self._note_changes(entries)
        for entry in entries:
            known = self.open.get(entry.name)
            if entry.state in OVER:
                if known is not None:
                    self._board.over[known.offer.id] = entry.why
            elif len(found) < MOST_OFFERED and (training := self._load_training(entry, known, clients)) is not None:
                found[entry.name] = training
        self.open = found
        self.publish()

    def publish(self) -> None:
        """Tell the clients which trainings wait, and which one runs."""
        self._board.offer(
            {
                each.offer.id: each.offer.model_copy(update={"running": name == self.running})
                for name, each in self.open.items()
            }
        )

    def _note_changes(self, entries: list[Entry]) -> None:
        """Record when recipe files changed, and log a change that comes too late for every training run of the file."""
        before, self._digests = self._digests or {}, dict(self._queue.digests)
        for file, digest in self._digests.items():
            if digest == before.get(file):
                continue
            self._changed[file] = time.monotonic()
            users = [each for each in entries if each.recipe == file]
            if users and all(each.digest != digest for each in users):
                repeat = self._queue.command("repeat", users[0].name)
                self._log(
                    Problem(f"`{file}` has changed too late for this training: `{repeat}` uses it"), users[0].name
                )

    def _load_training(self, entry: Entry, known: OpenTraining | None, clients: int) -> OpenTraining | None:
        """Return an entry with its parsed recipe; None if the file may still be being written, or can't be used."""
        if known is not None and (
            entry.name == self.running or (known.entry.digest, known.clients) == (entry.digest, clients)
        ):
            known.entry = known.entry.model_copy(update=entry.model_dump(exclude={"digest"}))
            return known
        is_new = entry.recipe in self._changed and time.monotonic() - self._changed[entry.recipe] < _SETTLING
        if is_new and not self._queue.has_begun(entry.name):
            return None
        try:
            return open_training(self._queue, entry, clients)
        except (Exception, SystemExit) as error:
            why = describe(error)
        if self._queue.advance(entry, state="failed", why=why, ended=now()):
            self._log(Problem(f"its recipe can't be used: {why}"), entry.name)
        return None
