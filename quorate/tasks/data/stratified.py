"""Stratified splits of a table's rows, which keep the rows of one person together.

Each owner's rows are split separately, with random numbers that don't depend on the other owners. So a site of a real
federation holds out the same rows as it does in a simulation.

People are shuffled, sorted by stratum, and then sampled systematically from a random start. Each person has the same
chance to be chosen, and each stratum is represented proportionally, up to rounding.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from quorate.core.errors import DataError, RecipeError
from quorate.core.prng import Rand
from quorate.tasks.data_gate import get_gate

_DECILES = np.linspace(0.1, 0.9, 9)


@dataclass(frozen=True)
class Splitter:
    """Chooses the rows that are held out.

    Args:
        seed: The seed of all splits.
        has_classes: Whether the strata are the target's classes; otherwise, they are its deciles.
        replaces_held_out: Whether the test rows take the place of those that clients would hold out by `held_out`.
    """

    seed: int
    has_classes: bool
    replaces_held_out: bool = False

    def choose(
        self,
        target: NDArray[Any],
        person: NDArray[np.int64] | None,
        owner: NDArray[np.int64] | None,
        share: float,
        name: str,
    ) -> NDArray[np.bool_]:
        """Return a mask (n,) of the rows that are held out. Each owner keeps at least one person.

        If no owner has enough people to hold one out, all rows are split together.

        Args:
            target: Each row's class index or numeric target, (n,).
            person: The id (n,) of each row's person; None if each row is a different person. A person whose rows have
                several owners is split with the owner of the first row.
            owner: The id (n,) of each row's owner; None if there is only one.
            share: The fraction of the people who are held out.
            name: The name of the setting that holds `share`. Each setting has its own random stream.

        Raises:
            RecipeError: If the share is not between 0 and 1.
            DataError: If there are fewer than two people.
        """
        if not 0 < share < 1:
            raise RecipeError(f"`{name}` must be a fraction between 0 and 1; got {share}", f"{name} = 0.2")
        held = np.zeros(len(target), dtype=np.bool_)
        if owner is not None and len(owner) and owner.min() < owner.max():
            if person is not None:
                _, first, inverse = np.unique(person, return_index=True, return_inverse=True)
                owner = owner[first][inverse]
            order = np.argsort(owner, kind="stable")
            for rows in np.split(order, np.flatnonzero(np.diff(owner[order])) + 1):
                held[rows] = self._choose_within(target[rows], None if person is None else person[rows], share, name, 0)
        if len(target) and not held.any():
            held = self._choose_within(target, person, share, name, 1)
        if not held.any():
            found = f"there are {len(target)} samples" if len(target) < 2 else "all samples are of one group"
            raise DataError(f"{found}, too few to train and to test", "add more samples")
        return held

    def _choose_within(
        self, target: NDArray[Any], person: NDArray[np.int64] | None, share: float, name: str, least: int
    ) -> NDArray[np.bool_]:
        """Return the mask (n,) of one owner's held-out rows, which are those of at least `least` people if possible."""
        inverse = None if person is None else np.unique(person, return_inverse=True)[1]
        people = len(target) if inverse is None else int(inverse.max()) + 1
        count = min(people - 1, max(least, round(share * people)))
        held = np.zeros(people, dtype=np.bool_)
        if count:
            generator = Rand(self.seed).fold("split", name, people).generator()
            shuffled = torch.randperm(people, generator=generator).numpy()
            order = shuffled[np.argsort(self._find_strata(target, inverse, people)[shuffled], kind="stable")]
            start = int(torch.randint(people, (), generator=generator))
            held[order[(np.arange(count) * people + start) // count]] = True
        return held if inverse is None else held[inverse]

    def _find_strata(self, target: NDArray[Any], inverse: NDArray[np.int64] | None, people: int) -> NDArray[np.int16]:
        """Return the stratum of each person: their rarest class, or the decile of their mean target."""
        if inverse is not None and _would_reveal_strata(inverse):
            return np.zeros(people, dtype=np.int16)
        if not self.has_classes:
            means = target if inverse is None else np.bincount(inverse, target) / np.bincount(inverse)
            return np.searchsorted(np.quantile(means, _DECILES, method="lower"), means).astype(np.int16)
        classes = target.astype(np.int64, copy=False)
        rarity = np.argsort(np.argsort(-np.bincount(classes), kind="stable")).astype(np.int16)[classes]
        if inverse is None:
            return rarity
        strata = np.zeros(people, dtype=np.int16)
        np.maximum.at(strata, inverse, rarity)
        return strata


def _would_reveal_strata(person: NDArray[np.int64]) -> bool:
    """Return whether a site limits epsilon, and the number of its training rows shows which people are held out."""
    gate = get_gate()
    return gate is not None and gate.rules.exact_counts is not None and bool(np.ptp(np.bincount(person)))
