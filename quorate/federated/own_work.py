"""Local work that the user's own code carries out; Quorate can't change its steps."""

from __future__ import annotations

import torch

from quorate.core.errors import RecipeError
from quorate.federated.lazy_updates import materialize_tensor
from quorate.federated.local import LocalWork, Trained
from quorate.training.own_code import OwnCodeRunner


def train_by_own_code(runner: OwnCodeRunner, work: LocalWork) -> Trained:
    """Call the user's own training function once, which counts as one step.

    Raises:
        QuorateError: If the work is not a plain round, or the function fails.
    """
    require_plain_work(work)
    start = materialize_tensor(work.start)
    if not work.samples:
        return Trained(start.clone(), 0.0, 0, state=work.state)
    seed = work.rand.fold(*work.stream).seed >> 31  # NumPy and Lightning take 32 bits
    round, client = (int(each) for each in work.stream[-2:])
    with torch.no_grad():
        parameters, loss, state = runner.fit(start, work.orders[0], work.state, client, round, seed)
    return Trained(parameters, loss, 1, state=state)


def require_plain_work(work: LocalWork) -> None:
    """Refuse local work that an algorithm, an attack or a server has changed.

    Raises:
        RecipeError: Naming the change.
    """
    changes = {
        "a proximal term": bool(work.proximal),
        "a correction of each gradient": work.shift is not None,
        "steps on some layers only": work.trainable is not None,
        "a gradient": work.accumulates,
        "a limited number of steps": work.max_steps is not None,
        "another learning rate": work.factor != 1,
        "other epochs or batches": len(work.orders) != 1 or work.batch != "full",
    }
    if asked := next((name for name, is_asked in changes.items() if is_asked), None):
        raise RecipeError(
            f"the round asks for {asked}, but the task's own code takes the local steps",
            'name = "fed_avg" in [algorithm]; or use a `Task` with a loss, and an [optimizer]',
        )
