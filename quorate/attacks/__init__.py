"""Byzantine attacks for simulations and tests; the recipe's [adversary] section says which workers attack.

An attack is a frozen dataclass in a file of its name, and `Adversary` puts it into a run.

- Data poisoning replaces a worker's training data, once, before the run: `poisoned`.
- A forged update is sent in place of the update that the worker has computed: `forge`.
- A client attack is for federations: a client deviates from the algorithm, for instance by not training: `client`.

Byzantine workers collude: in a round all of them have the same view, and common random numbers come from
`view.at.shared`, so that they agree without exchanging messages.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import ClassVar, Literal

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand, StepContext
from quorate.core.trees import Tree
from quorate.exchange.aggregators import Aggregator, max_byzantine
from quorate.exchange.aggregators.mean import mean
from quorate.federated.algorithms import Algorithm, Work
from quorate.federated.local import Local
from quorate.tasks import Data
from quorate.training.training import Training


@dataclass(frozen=True)
class AdversaryView:
    """The information that a Byzantine worker has when it forges its update; all tensors are read-only.

    Args:
        own: (d,), the update that it has computed honestly.
        known: (m, d), the honest updates that the colluders know, m >= 1: those of all honest workers if they eavesdrop
            on the network, else those that the colluders have computed themselves, its own included.
        byzantine: the ranks of the Byzantine workers in this round, its own included.
        at: step, rank, number of workers and random streams.
        last: (d,), the aggregate of the previous round; None in the first one.
        aggregator: the aggregation rule, as far as the colluders know it.
        total: the number of updates that are aggregated, forged ones included; None: one of every worker.
    """

    own: Tensor
    known: Tensor
    byzantine: tuple[int, ...]
    at: StepContext
    last: Tensor | None = None
    aggregator: Aggregator = field(default=mean)
    total: int | None = None

    @property
    def n(self) -> int:
        """The number of updates that are aggregated; at least one of them is honest."""
        return max(self.at.size if self.total is None else self.total, self.f + 1)

    @property
    def f(self) -> int:
        """The number of Byzantine workers."""
        return len(self.byzantine)

    @property
    def index(self) -> int:
        """The index of this worker among the Byzantine ones, from 0."""
        return self.byzantine.index(self.at.rank)


@dataclass(frozen=True)
class Attack:
    """Base class of attacks, itself without effect: an attack overrides the methods that it needs.

    `alike`: the forged update depends only on what all colluders of a round know, so that one of them can forge for
    all.
    """

    alike: ClassVar[bool] = False

    def poisoned(self, data: Data, classes: int, rand: Rand) -> Data:
        """Return a Byzantine worker's poisoned training data, without modifying the honest data.

        Args:
            classes: the number of labels: 0 .. classes - 1.
            rand: this worker's stream.
        """
        return data

    def forge(self, view: AdversaryView) -> Tensor | None:
        """Return the forged update (d,), a new tensor; None if the worker sends nothing."""
        return view.own.clone()

    def forge_for(self, view: AdversaryView, peer: int) -> Tensor | None:
        """Return the forged update for one peer, in programs with peer-to-peer messages; see `forge`."""
        return self.forge(view)

    def client(self, algorithm: Algorithm, memory: Tree, given: Mapping[str, Tensor], local: Local) -> Work:
        """Take part in a round of a federation as a malicious client; see `Algorithm.client`.

        The numbers `steps` and `loss` of the outcome are reported in place of the true ones.

        Args:
            algorithm: the recipe's algorithm; `memory` holds its state, and possibly more.
        """
        return algorithm.client(memory, given, local)


def is_client_attack(attack: Attack) -> bool:
    """Return whether an attack is for clients of federations, which deviate from the algorithm."""
    return type(attack).client is not Attack.client


@dataclass(frozen=True)
class Adversary:
    """An attack, and the Byzantine workers that carry it out.

    Args:
        attack: the attack that the Byzantine workers carry out.
        rand: the run's random stream.
        f: the number of Byzantine workers.
        ranks: ranks of the Byzantine workers; empty: the last f of the workers that train.
        resample_each_step: whether the f Byzantine workers are drawn anew from all workers in every step.
        start: the first step of the attack, from 0.
        knowledge: "own": the colluders know only the updates that they have computed themselves, and forge before they
            send. "all": an omniscient, rushing adversary, which knows all honest updates of the round before it sends.
        trainers: the number of workers that train, ranks 0 .. trainers - 1; None: all.

    Raises:
        RecipeError: if `f` or `ranks` don't fit the number of workers.
    """

    attack: Attack
    rand: Rand
    f: int = 1
    ranks: tuple[int, ...] = ()
    resample_each_step: bool = False
    start: int = 0
    knowledge: Literal["own", "all"] = "all"
    trainers: int | None = None

    def __post_init__(self) -> None:
        """Check that at least one worker is honest, and that all Byzantine ranks exist."""
        n = self.trainers
        if n is not None and not 0 <= self.f < n:
            raise RecipeError(f"{self.f} of {n} workers can't be Byzantine: one must be honest", f"f = {max(0, n - 1)}")
        outside = [rank for rank in self.ranks if n is not None and not 0 <= rank < n]
        if outside:
            raise RecipeError(f"there is no worker {outside[0]}: ranks are 0 .. {(n or 1) - 1}", "leave out `ranks`")

    def byzantine(self, step: int, size: int) -> tuple[int, ...]:
        """Return the ranks of the Byzantine workers in a step.

        Args:
            size: the number of workers; used only if `trainers` is None.
        """
        size = size if self.trainers is None else self.trainers
        if step < self.start:
            return ()
        if self.resample_each_step:
            drawn = torch.randperm(size, generator=self.rand.fold("hostile", step).generator())[: self.f]
            return tuple(sorted(drawn.tolist()))
        return self.ranks or tuple(range(max(0, size - self.f), size))

    @property
    def forges(self) -> bool:
        """Whether the attack forges updates."""
        kind = type(self.attack)
        return (kind.forge, kind.forge_for) != (Attack.forge, Attack.forge_for)

    @property
    def poisons(self) -> bool:
        """Whether the attack replaces training data."""
        return type(self.attack).poisoned is not Attack.poisoned

    def with_trainers(self, trainers: int) -> Adversary:
        """Return a copy of the adversary for a run in which `trainers` ranks train.

        Raises:
            RecipeError: if there are too few for `f` or `ranks`.
        """
        return replace(self, trainers=trainers)

    def poison(self, training: Training) -> None:
        """Replace the Byzantine workers' shards by poisoned data, if the attack poisons data.

        Raises:
            RecipeError: if the Byzantine workers change in each step, or the task has no classes.
        """
        attack, data = self.attack, training.train
        if not self.poisons:
            return
        if self.resample_each_step:
            raise RecipeError(
                f"`{type(attack).__name__}` poisons the data of malicious workers, which must be the same in each step",
                "leave out `resample_each_step`",
            )
        if data.y.is_floating_point():
            raise RecipeError(f"`{type(attack).__name__}` needs a task with classes", 'name = "digits" in [task]')
        classes = int(data.y.max()) + 1
        for rank in self.byzantine(self.start, training.size):
            shard = training.shards[rank]
            if len(shard):
                rand = self.rand.fold("poison", rank)
                training.replace_shard(rank, _poison_samples(attack, data, shard, classes, rand))

    @property
    def deviates(self) -> bool:
        """Whether it is an attack by clients of a federation, which deviate from the algorithm."""
        return is_client_attack(self.attack)

    def injects_at_aggregation(self, coded: bool) -> bool:
        """Return whether forged updates are injected at aggregation, after decoding, instead of being sent.

        A rushing adversary needs this: in a collective, no worker can delay its message until it has seen the others'.

        Args:
            coded: whether updates are encoded by codecs; if so, forged updates are always injected.
        """
        return (self.knowledge == "all" or coded) and not is_client_attack(self.attack)

    def forge_update(self, update: Tensor, at: StepContext, aggregator: Aggregator) -> Tensor:
        """Return the update (d,) that a worker sends.

        It is unchanged if the worker is honest, and otherwise forged from the worker's own update alone.
        """
        byzantine = self.byzantine(at.step, at.size)
        if at.rank not in byzantine:
            return update
        own = at._replace(rand=self.rand)
        forged = self.attack.forge(AdversaryView(update, update.unsqueeze(0), byzantine, own, aggregator=aggregator))
        return torch.full_like(update, torch.nan) if forged is None else forged

    def inject(
        self,
        updates: Sequence[Tensor],
        ranks: Sequence[int],
        at: StepContext,
        aggregator: Aggregator,
        last: Tensor | None = None,
        peer: int | None = None,
    ) -> tuple[list[Tensor], list[int]]:
        """Replace the updates (d,) of the Byzantine workers by forged ones.

        Args:
            ranks: the workers that have sent the updates.
            at: the round's step context; its rank is not used.
            last: the aggregate of the previous round.
            peer: the worker that aggregates, in programs with peer-to-peer messages.

        Returns:
            The updates, and the index of each in `updates`. Updates that Byzantine workers withhold are left out; for a
            robust rule they are NaN instead, because it must count them against its f.
        """
        byzantine = [rank for rank in self.byzantine(at.step, at.size) if rank in ranks]
        if not byzantine:
            return list(updates), list(range(len(updates)))
        honest = [update for rank, update in zip(ranks, updates, strict=True) if rank not in byzantine]
        known = torch.stack(honest or list(updates))
        sent: list[Tensor] = []
        present: list[int] = []
        shared: list[Tensor | None] = []  # the forged update of all colluders, if they send the same
        is_robust = max_byzantine(aggregator, len(ranks)) > 0
        for index, (rank, update) in enumerate(zip(ranks, updates, strict=True)):
            message: Tensor | None = update
            if rank in byzantine and rank != peer:
                own = at._replace(rank=rank, rand=self.rand)
                view = AdversaryView(update, known, tuple(byzantine), own, last, aggregator, len(ranks))
                if not (shared and self.attack.alike):
                    shared = [self.attack.forge(view) if peer is None else self.attack.forge_for(view, peer)]
                message = shared[0]
            if message is None and is_robust:
                message = torch.full_like(update, torch.nan)
            if message is not None:
                sent.append(message)
                present.append(index)
        return sent, present


def _poison_samples(attack: Attack, data: Data, positions: Tensor, classes: int, rand: Rand) -> Data:
    """Return the poisoned samples at `positions` (k,), of data in any form."""
    from quorate.tasks.data.edited import edit_samples

    return edit_samples(data, positions, lambda own: attack.poisoned(own, classes, rand))
