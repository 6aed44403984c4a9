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
from quorate.core.warning_kinds import Unresolved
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


def tell_of_outside_parameters(model: nn.Module, optimizers: Sequence[Optimizer], party: Party) -> None:
    """Say that the optimizers' parameters outside the model are shared; a party may have meant them to be personal."""
    outside = describe_outside(model, _list_trained(optimizers))
    if not outside:
        return
    text = (
        f"the optimizer has {outside} outside `model`, and the workers share all that it trains; {PERSONAL}. To share"
        " it without this message, pass `torch.nn.ModuleList([model, layer])` as the model"
    )
    if party.own is None:
        party.log(text)
    else:
        party.warn(Unresolved(text))


def compare_ranks(model: nn.Module, optimizers: Sequence[Optimizer], party: Party, gather: Gather) -> None:
    """Compare each rank's model with that of rank 0, whose shapes are the same; all ranks must call this.

    Raises:
        QuorateError: On all ranks, if the same weights can't suit all models.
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
            party.warn(Unresolved(f"{problem}; unless you mean that, {difference.remedy}"))
    if party.own is not None and not any(map(is_sharded, model.parameters())):
        _compare_frozen_values(model, optimizers, party, gather)


def _compare_frozen_values(model: nn.Module, optimizers: Sequence[Optimizer], party: Party, gather: Gather) -> None:
    trained = set(map(id, _list_trained(optimizers)))
    frozen = {name: each for name, each in model.named_parameters() if id(each) not in trained}
    if not frozen:
        return
    first, *others = gather(compute_checksums(list(frozen.values())))
    names = [name for place, name in enumerate(frozen) if any(each[place] != first[place] for each in others)]
    if names:
        party.warn(
            Unresolved(
                f"the parties have different values of {name_some(names)}, which they don't train together, and all get"
                f" those of rank 0; load the same weights at all parties, or, {PERSONAL}"
            )
        )
