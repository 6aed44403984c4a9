"""Checks that equal gradients make equal steps: the workers compare their learning rates, and then their weights."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor
from torch.nn import functional

from quorate.core.errors import QuorateError
from quorate.core.log import print_event
from quorate.loops.findings import Findings
from quorate.loops.group.common_draws import CommonDraws
from quorate.loops.group.program_adapter import LoopTraining
from quorate.loops.node.replicas import Replicas
from quorate.loops.script.model_views import ParametersView
from quorate.loops.script.sharding import get_local

_COMPARED = 4096  # entries of the replicas
_STEPS_BETWEEN_COMPARISONS = 64


class EqualReplicas:
    """The processes that hold the same parameters of one optimizer; all of them must make the same calls."""

    def __init__(
        self, training: LoopTraining, replicas: Replicas, list_unoptimized: Callable[[], list[str]], findings: Findings
    ) -> None:
        self._findings = findings
        self._have_differed = False
        self._list_unoptimized = list_unoptimized
        self._training = training
        self.replicas = replicas
        self.draws = CommonDraws(replicas, replicas.device)
        self.due = 0
        """The step from which on the weights are compared again."""
        self._has_followers = False

    def compare_rates(self) -> None:
        """Compare the learning rates now. Any doubt about a divided step travels with them."""
        rates = self._training.rates
        division = self._training.data.division
        node = self.replicas.node
        with self._training.time_program():
            has_doubt = division.divided_steps > 0 and any(self._training.nodes.gather_shards(division.has_doubt))
            rows = node._gather_numbers(functional.pad(rates.write(), (0, 1), value=float(has_doubt)))
            rates.compare(rows[:, :-1].unbind(), node.rank)
            division.is_doubted |= bool(rows[:, -1].any()) and not rates.absent  # all must take part in a comparison

    def compare_if_due(
        self, view: ParametersView, step: int, have_all_met: bool, is_exchanging: bool, is_averaged: bool
    ) -> None:
        """Compare the learning rates just after the workers have waited for each other anyway."""
        training = self._training
        rates = training.rates
        had_followers = self._has_followers
        self._has_followers = bool(training.laggards.followers)
        if self._has_followers:  # the rates travel with the rounds
            return
        if had_followers:  # each has known only of its own differences
            with training.time_program():
                rates.have_differed = any(self.replicas.gather_json(rates.have_differed))
            self.compare_rates()
        if rates.is_due(have_all_met, is_exchanging) and not training.is_uneven:
            had_differed = rates.have_differed
            self.compare_rates()
            all_have_updated = is_averaged and not rates.absent
            if all_have_updated and rates.have_differed and not had_differed:
                # Equal gradients have made unequal steps, which a program that averages gradients would never undo.
                self.replicas.broadcast([get_local(each) for each in view.parameters])
            elif all_have_updated and not rates.have_differed:
                self.compare_weights(view, step)
        rates.count_step()

    def compare_weights(self, view: ParametersView, step: int) -> None:
        """If that is due, and the weights differ, continue from rank 0's weights and optimizer."""
        if step < self.due or self._training.is_uneven:
            return
        self.due = step + min(step, _STEPS_BETWEEN_COMPARISONS)
        entries = view.flat_layout.parameters.numel
        sample = view.sample(entries // _COMPARED | 1, entries)
        if not self.replicas.find_different([sample]):
            return
        if names := self._list_unoptimized():
            raise QuorateError(
                f"the workers have different weights after equal gradients. No optimizer has `{names[0]}`, so its"
                " gradient differs between them, and so does a norm that includes it",
                "clip only the optimizer's parameters, or freeze the others by `requires_grad_(False)`",
            )
        # The first difference may come from random numbers, which are equal from now on.
        if self._have_differed and self._exceeds_rounding(sample):
            self._findings.require_accepted(
                "different updates",
                "equal gradients keep giving the workers different weights, as with an optimizer that also uses its"
                " worker's own loss or Hessian, so only the updates of rank 0 would count",
                'use "local_sgd", which averages the weights',
            )
        if not self._have_differed and self.replicas.node.rank == 0:
            print_event("equal gradients have given the workers different weights; all continue from those of rank 0")
        self._have_differed = True
        self.due = 0
        self.follow_rank_zero(view)
        self.draws.expect_draws()

    def _exceeds_rounding(self, sample: Tensor) -> bool:
        """Return whether any replica shares fewer than half of its digits with rank 0; processors round differently."""
        first = sample.clone()
        self.replicas.broadcast([first])
        tolerance = torch.finfo(sample.dtype).eps ** 0.5 * torch.linalg.vector_norm(first)
        return any(self.replicas.gather_json(bool(torch.linalg.vector_norm(sample - first) > tolerance)))

    def follow_rank_zero(self, view: ParametersView) -> None:
        """Continue from the weights and the optimizer of rank 0."""
        self.replicas.broadcast([get_local(each) for each in view.parameters])
        self._training.optimizers.equalize(self.replicas, averages=False)
