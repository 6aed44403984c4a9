"""Tells a script before its first step what it shares against its intent, or what differs from the other workers.

The server of a federation compares the workers' models when they join; see `quorate.loops.federation.setup`.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from quorate.core.errors import QuorateError
from quorate.loops.findings import Finding, Findings
from quorate.loops.parties.party import Party
from quorate.loops.script.checksums import compute_checksums
from quorate.loops.script.sharding import is_sharded
from quorate.training.architecture.description import (
    PERSONAL,
    Architecture,
    compare_architectures,
    describe_architecture,
    describe_outside,
    name_some,
)
from quorate.training.miniature import list_parameters

Gather = Callable[[Any], list[Any]]
"""Returns a JSON value of each rank."""


def _list_trained(optimizers: Sequence[Optimizer]) -> list[Tensor]:
    return [each for optimizer in optimizers for each in list_parameters(optimizer) if each.requires_grad]


def check_outside_parameters(
    model: nn.Module, optimizers: Sequence[Optimizer], party: Party, findings: Findings
) -> None:
    """Say that the optimizers' parameters outside the model are shared; stop a party, whose own they may be."""
    outside = describe_outside(model, _list_trained(optimizers))
    if not outside or findings.is_accepted("shared parameters"):
        return
    problem = f"the optimizer has {outside} outside `model`, and the workers share all that it trains"
    if party.own is not None:
        findings.require_accepted("shared parameters", problem, PERSONAL)
    party.log(
        f"{problem}; {PERSONAL}. To share it without this message, pass `torch.nn.ModuleList([model, layer])` as the"
        " model"
    )


def _refuse_on_all_ranks(findings: Findings, gather: Gather, name: Finding, problem: str, remedy: str) -> None:
    """Raise on all ranks unless one has accepted the finding, since parties may run different scripts."""
    if not any(gather(findings.is_accepted(name))):
        findings.require_accepted(name, problem, remedy)


def compare_ranks(
    model: nn.Module, optimizers: Sequence[Optimizer], party: Party, gather: Gather, findings: Findings
) -> None:
    """Compare each rank's model with that of rank 0, whose shapes are the same; all ranks must call this.

    Raises:
        QuorateError: On all ranks, if the same weights can't suit all models, or if no rank accepts a difference.
    """
    # Other ranks than parties run one script, so it is not worth running their `forward`.
    own = describe_architecture(model, _list_trained(optimizers), runs_own_code=party.own is not None)
    text = own.model_dump_json()
    if len(set(gather(zlib.crc32(text.encode())))) > 1:
        first, *others = map(Architecture.model_validate_json, gather(text))
        for rank, each in enumerate(others, 1):
            difference = compare_architectures(first, each)
            if difference is None:
                continue
            problem = f"the run takes the model of rank 0, but rank {rank} has {difference.text}"
            if difference.is_fatal:
                raise QuorateError(problem, difference.remedy)
            _refuse_on_all_ranks(findings, gather, "different settings", problem, difference.remedy)
    if party.own is not None and not any(map(is_sharded, model.parameters())):
        _compare_frozen_values(model, optimizers, gather, findings)


def _compare_frozen_values(
    model: nn.Module, optimizers: Sequence[Optimizer], gather: Gather, findings: Findings
) -> None:
    trained = set(map(id, _list_trained(optimizers)))
    frozen = {name: each for name, each in model.named_parameters() if id(each) not in trained}
    if not frozen:
        return
    first, *others = gather(compute_checksums(list(frozen.values())))
    names = [name for place, name in enumerate(frozen) if any(each[place] != first[place] for each in others)]
    if names:
        problem = (
            f"the parties have different values of {name_some(names)}, which they don't train together, and all would"
            " get those of rank 0"
        )
        remedy = f"use the same seed or load the same weights at all parties, or, {PERSONAL}"
        _refuse_on_all_ranks(findings, gather, "different frozen weights", problem, remedy)
