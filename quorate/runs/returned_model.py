"""The model that a run would return if it ended after a step, which is what learning curves show."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

from quorate.core import state_names
from quorate.core.node import Node
from quorate.core.trees import Tree
from quorate.exchange.exchange import Exchange
from quorate.programs import find_ending
from quorate.programs.common.endings import model_after_step
from quorate.runs.recorder import ModelAtStep
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training


def model_at_step(program: Any, training: PreparedTask, exchange: Exchange) -> ModelAtStep | None:
    """Return a function that computes a simulation's model from all ranks' commits; None if rank 0 commits the model.

    Args:
        program: the program, with its settings filled in.
        exchange: the ranks' exchange, without callbacks.
    """
    ending = find_ending(program)
    if ending is None:
        return None
    from quorate.engines.simulator.simulator import Simulator  # which real processes don't need

    def model(step: int, shared: Tree, own: Mapping[int, Tree]) -> Any:
        """Return the parameters that the run would return if it ended at this step.

        They are found by simulating the program's ending.
        """
        states = [own[rank] for rank in sorted(own)]
        replicas = [each for state in states if isinstance(each := state.get("parameters"), Tensor)]
        if replicas and all(each is replicas[0] or torch.equal(each, replicas[0]) for each in replicas[1:]):
            return replicas[0]  # they have just averaged it
        simulator = Simulator(len(states), rand=training.rand)  # beside the run, whose clock does not notice

        async def end(node: Node) -> Any:
            # The ending may donate only what its own node has given it; the run continues with the committed state.
            _, common, state = node.restore(shared, state_names.copy_codec_state(states[node.rank]))
            return await ending(node, training, exchange, step, common, state)

        return simulator.run(end)[0]

    return model


def collective_model_at_step(
    program: Any, training: PreparedTask, exchange: Exchange, node: Callable[[], Any]
) -> ModelAtStep | None:
    """Return a function by which all real workers jointly compute a step's model; None if rank 0 commits the model.

    Args:
        program: the program, with its settings filled in; its workers do each step together.
        exchange: the ranks' exchange, without callbacks.
        node: function that returns this rank's node for this computation, whose traffic does not count as the run's.
    """
    ending = find_ending(program)
    if ending is None:
        return None

    def model(step: int, shared: Tree, own: Mapping[int, Tree]) -> Any:
        """Return the parameters that the run would return if it ended at this step.

        All ranks must call this together.
        """
        assert isinstance(training, Training)
        beside, (state,) = node(), own.values()
        beside.at_step(step)
        return beside.run(model_after_step(ending, beside, training, exchange, step, shared, state))

    return model
