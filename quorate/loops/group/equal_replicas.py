"""Checks that equal gradients make equal steps: the workers compare their learning rates, and then their weights."""

from __future__ import annotations

from collections.abc import Callable

from torch.nn import functional

from quorate.core.errors import QuorateError
from quorate.core.warning_kinds import Unresolved
from quorate.loops.group.common_draws import CommonDraws
from quorate.loops.group.program_adapter import LoopTraining
from quorate.loops.node.replicas import Replicas
from quorate.loops.script.model_views import ParametersView
from quorate.loops.script.sharding import get_local
from quorate.loops.script_warnings import warn_in_script

_COMPARED = 4096  # entries of the replicas
_STEPS_BETWEEN_COMPARISONS = 64


class EqualReplicas:
    """The processes that hold the same parameters of one optimizer; all of them must make the same calls."""

    def __init__(self, training: LoopTraining, replicas: Replicas, list_unoptimized: Callable[[], list[str]]) -> None:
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
        if not self.replicas.find_different([view.sample(entries // _COMPARED | 1, entries)]):
            return
        if names := self._list_unoptimized():
            raise QuorateError(
                f"the workers have different weights after equal gradients. No optimizer has `{names[0]}`, so its"
                " gradient differs between them, and so does a norm that includes it",
                "clip only the optimizer's parameters, or freeze the others by `requires_grad_(False)`",
            )
        self.due = 0
        self.follow_rank_zero(view)
        self.draws.expect_draws()
        if self.replicas.node.rank == 0:
            warn_in_script(
                Unresolved(
                    "equal gradients have given the workers different weights, as with an optimizer that also uses its"
                    " worker's own loss or Hessian; all continue from those of rank 0 whenever that is found"
                )
            )

    def follow_rank_zero(self, view: ParametersView) -> None:
        """Continue from the weights and the optimizer of rank 0."""
        self.replicas.broadcast([get_local(each) for each in view.parameters])
        self._training.optimizers.equalize(self.replicas, averages=False)
