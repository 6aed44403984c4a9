"""Differential privacy on the server: the noisy mean of clipped updates, and its cost in the clients' budgets.

The sum of the updates is divided by the number of clients that a round should have, not by the number that replied:
a divisor that depends on who took part would reveal it, and change the sum of all others.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from quorate.core.errors import RecipeError, RunError
from quorate.core.trees import Tree, leaf
from quorate.exchange.exchange import Exchange
from quorate.federated.client_selection import ClientStatistics, Selection
from quorate.federated.private_updates import batch_size_and_steps, example_charge, find_privacy, protects_clients
from quorate.privacy import Privacy
from quorate.privacy.differential.accounting import Release, Sampling, epsilon, total
from quorate.privacy.differential.budget import Budget
from quorate.privacy.differential.clipping import AdaptiveClipping, clip_factor
from quorate.privacy.differential.ledger import Charge
from quorate.privacy.differential.noise import add_gaussian
from quorate.privacy.differential.tree_noise import add_tree_noise, next_sensitivity, sensitivity
from quorate.training.training import Training

SAMPLINGS: Mapping[str, Sampling] = {"poisson": "poisson", "uniform": "fixed"}
"""The selections that the accountant knows, by name."""
OWN_LIMIT = "limit privacy.max_epsilon"
"""The fact that a client has a `max_epsilon` of its own, which may be below that of the run."""
_KEY_BYTES = 32


def selection_name(selection: Selection) -> str:
    """Return the name of a selection, whose settings may be filled in.

    A user's function is named with its module: the accountant must not take it for the built-in one of that name.
    """
    function = getattr(selection, "func", selection)
    name, module = str(getattr(function, "__name__", "?")), getattr(function, "__module__", "?")
    return name if module == f"{Selection.__module__}.{name}" else f"{module}:{name}"


class PrivateMean:
    """Clips updates, adds noise to their mean, and keeps the state of both.

    Args:
        privacy: the recipe's privacy settings; `clip_norm` must be set.
        clients: expected number of updates in a sum.
    """

    def __init__(self, privacy: Privacy, clients: int) -> None:
        """Set up fixed or adaptive clipping, and draw the key of the tree noise."""
        settings = privacy.settings
        assert settings.clip_norm is not None
        self._privacy, self._settings, self._clients = privacy, settings, clients
        self.clip_norm = settings.clip_norm
        self._adaptive = None
        if settings.clip_quantile is not None:
            self._adaptive = AdaptiveClipping(settings.clip_quantile, settings.noise_multiplier, clients)
        self._key = privacy.randomness("tree")(_KEY_BYTES)

    def state(self) -> Tree:
        """Return the clip norm and noise key for a checkpoint; the key lets its reader compute `noise = "tree"`."""
        return {
            "clip_norm": torch.tensor([self.clip_norm], dtype=torch.float64),
            "key": torch.tensor(list(self._key), dtype=torch.uint8),
        }

    def load(self, state: Tree) -> None:
        """Restore the clip norm and noise key that `state` returned."""
        self.clip_norm, self._key = float(leaf(state, "clip_norm")), bytes(leaf(state, "key").tolist())

    @property
    def is_noisy(self) -> bool:
        """Whether there is noise; else updates are only clipped."""
        return protects_clients(self._privacy)

    def rescale_mean(self, mean: Tensor, replies: float) -> Tensor:
        """With noise, rescale the mean (d,) of `replies` updates to their sum divided by the expected count."""
        return mean * (replies / self._clients) if self.is_noisy else mean

    def weights(self, norms: Sequence[float], weights: Sequence[float], discounts: Sequence[float]) -> list[float]:
        """Return each update's coefficient in the mean, including its clipping factor.

        Args:
            norms: L2 norms of the updates.
            weights: weights of the updates; they sum to 1.
            discounts: staleness discount of each update, at most 1.
        """
        if self.is_noisy:
            weights = [discount / self._clients for discount in discounts]
        if self._settings.noise == "local" and self.is_noisy:  # clipped already, and long because of their noise
            return list(weights)
        return [weight * clip_factor(norm, self.clip_norm) for weight, norm in zip(weights, norms, strict=True)]

    def finish(self, mean: Tensor, round: int, norms: Sequence[float]) -> dict[str, float]:
        """Add the server's noise to a mean (d,) in place.

        With adaptive clipping, this also updates `clip_norm` and reports its old value.

        Args:
            norms: L2 norms of the updates.
        """
        settings, multiplier = self._settings, self._settings.noise_multiplier
        multiplier = multiplier if self._adaptive is None else self._adaptive.sum_multiplier
        deviation = multiplier * self.clip_norm / self._clients
        if self.is_noisy and settings.noise == "central":
            add_gaussian(mean, deviation, self._privacy.randomness("mean", round))
        elif self.is_noisy and settings.noise == "tree":
            add_tree_noise(mean, round, deviation, self._key)
        if self._adaptive is None:
            return {}
        metrics = {"clip_norm": self.clip_norm}
        whole = sum(norm <= self.clip_norm for norm in norms)
        random = self._privacy.randomness("quantile", round)
        self.clip_norm = self._adaptive.next(self.clip_norm, whole, len(norms), random)
        return metrics


def private_mean(uplink: Exchange, training: Training, clients: int) -> PrivateMean | None:
    """Create the `PrivateMean` that clips and averages a recipe's updates; None if they are not clipped.

    Raises:
        RecipeError: if noise would damage the model's running statistics.
    """
    privacy = find_privacy(uplink)
    if privacy is None or privacy.settings.clip_norm is None:
        return None
    if protects_clients(privacy) and training.layout.buffers:
        if training.task.trains_itself:  # its code may change them in any mode of the model
            raise RecipeError(
                "clients would send running statistics or tensors named in `averaged`, which noise could make invalid",
                "leave out `averaged`; in place of BatchNorm, also in evaluation mode, use torch.nn.GroupNorm or"
                " torchvision.ops.FrozenBatchNorm2d",
            )
        raise RecipeError(
            "the model has running statistics, such as variances, which noise could make negative",
            "use torch.nn.GroupNorm in place of BatchNorm; or keep a pretrained BatchNorm in evaluation mode",
        )
    return PrivateMean(privacy, clients)


class Accounts:
    """Charges the clients' privacy budgets at the moment when a use of their data becomes irreversible.

    Args:
        privacy: the recipe's privacy settings and budget.
        selection: the rule that selects a round's clients.
        rounds: number of rounds of the run.
        batch: batch size of the local steps.
        epochs: number of local epochs.
    """

    def __init__(self, privacy: Privacy, selection: Selection, rounds: int, batch: int | str, epochs: int) -> None:
        """Store the sampling scheme and training settings by which clients' privacy budgets are charged."""
        self._privacy, self._settings = privacy, privacy.settings
        self._sampling = SAMPLINGS.get(selection_name(selection))
        self._rounds, self._batch, self._epochs = rounds, batch, epochs
        self._unused = set[tuple[int, int]]()
        """Rounds and clients with a charge that has paid for no reply."""

    @property
    def _budget(self) -> Budget:
        """The run's privacy budget, which must exist."""
        budget = self._privacy.budget
        assert budget is not None, "an engine runs a recipe with differential privacy without a ledger"
        return budget

    def hide_statistics(self, known: ClientStatistics) -> ClientStatistics:
        """Return the client statistics that a selection may use: the model must not depend on values without noise."""
        if protects_clients(self._privacy):
            return replace(known, losses={}, samples={})
        return replace(known, losses={}) if self._settings.example_noise_multiplier else known

    def affords(self, client: int, limit: float, drawn: int, among: int) -> bool:
        """Return whether a client's epsilon stays within its own limit in the next round, if the server adds noise.

        Clients that add noise keep accounts of their own.

        Args:
            limit: the client's own limit on epsilon.
            drawn: number of clients that are selected, exact or expected.
            among: number of candidates.
        """
        settings, budget = self._settings, self._privacy.budget
        if budget is None or not protects_clients(self._privacy) or settings.noise not in ("central", "tree"):
            return True
        if limit >= (settings.max_epsilon or sys.float_info.max):  # the run ends before
            return True
        name, noise = budget.clients[client], settings.noise_multiplier
        more: dict[Release, float]
        if settings.noise == "tree":
            rounds = budget.ledger.tree_rounds(budget.run, name, noise)
            more = {
                Release(noise): next_sensitivity(rounds, self._rounds) ** 2 - sensitivity(rounds, self._rounds) ** 2
            }
        else:
            more = {Release(noise, self._sampling or "none", min(drawn, among), among): 1}
        return epsilon(total(budget.ledger.spent_releases(name), more), settings.delta) <= limit

    def charge_selection(self, round: int, draw: int, drawn: int, among: int) -> None:
        """Charge all clients for one random selection, since any of them may have been drawn.

        Args:
            draw: number of requests that were already sent in this round.
            drawn: number of clients, exact or expected.
            among: number of candidates.
        """
        if protects_clients(self._privacy) and self._settings.noise == "central":
            assert self._sampling is not None
            release = Release(self._settings.noise_multiplier, self._sampling, min(drawn, among), among)
            self._budget.charge(round, draw, [Charge(release)])

    def charge_requests(self, round: int, clients: Mapping[int, float], resumed: bool = False) -> None:
        """Charge clients that add their own noise, before they are asked to train.

        Args:
            clients: number of samples, by client.
            resumed: whether the clients already had the request when the server stopped. Real clients may reply with
                new noise; a simulation continues the requests that it has paid for.
        """
        paid = {client for client in clients if (round, client) in self._unused}
        self._unused -= {(round, client) for client in paid}
        clients = {client: samples for client, samples in clients.items() if client not in paid}
        if not clients or (resumed and (self._privacy.budget is None or self._privacy.budget.repeatable)):
            return
        charges = list[Charge]()
        if protects_clients(self._privacy) and self._settings.noise in ("local", "distributed"):
            release = Release(self._settings.noise_multiplier)
            charges.append(Charge(release, tuple(str(client) for client in clients)))
        if self._settings.example_noise_multiplier:
            for client, samples in clients.items():
                size, steps = batch_size_and_steps(samples, self._batch, self._epochs)
                charges.append(example_charge(self._privacy, client, max(1, math.floor(samples)), size, steps))
        if charges:
            self._budget.charge(round, min(clients), charges)

    def keep_charge(self, round: int, client: int) -> None:
        """Reuse the charge of a failed request, for which the client sent nothing, for the client's next attempt."""
        self._unused = {each for each in self._unused if each[0] >= round} | {(round, client)}

    def charge_sum(self, round: int, clients: Sequence[int]) -> None:
        """Charge clients for a sum with correlated noise, or for a second sum of a round with central noise.

        Args:
            clients: the client of each update; a client may appear twice.

        Raises:
            RunError: if the correlated noise of this round has been released with another sum.
        """
        if not protects_clients(self._privacy) or self._settings.noise not in ("central", "tree"):
            return
        budget = self._budget
        last = budget.ledger.last_round(budget.run)
        is_repeated = not budget.repeatable and last is not None and last > round
        if self._settings.noise == "central":
            if is_repeated:  # its clients were selected before the backup was made
                budget.charge(round, 0, [Charge(each) for each in budget.ledger.selections(budget.run, round)])
            return
        if is_repeated:
            raise RunError(
                f"the ledger `{budget.ledger.path}` shows that this run has completed round {round + 1} before; with"
                ' noise = "tree" it would get the same noise again, and the difference of both models would have none',
                "restore the newest copy of the run's folder, or begin a new run",
            )
        release = Release(self._settings.noise_multiplier)
        budget.charge(round, 0, [Charge(release, tuple(str(client) for client in clients), tree=self._rounds)])
