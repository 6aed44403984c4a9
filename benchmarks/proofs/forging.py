"""What the benchmarks of proofs have in common: a residual network on CIFAR-10, and proofs of any checkpoints."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from quorate.core.keys import Signer
from quorate.core.prng import Rand
from quorate.proofs.claim import Claim, Platform
from quorate.proofs.determinism import current_determinism
from quorate.proofs.loop import Loop, Step
from quorate.proofs.merkle import Merkle
from quorate.proofs.procedure import make_job
from quorate.proofs.recorder import signed_claim
from quorate.proofs.state import State, checkpoint_leaf, digest_of_state
from quorate.tasks import Data
from quorate.tasks.cifar10 import ResidualBlock, cifar10

BATCH, LR, MOMENTUM = 64, 0.05, 0.9
SIGNER = Signer(bytes(range(32)))
NONCE = "0f" * 16


def resnet(width: int = 16, blocks: int = 3) -> nn.Module:
    """Return a network of 20 layers and 0.27 million parameters, whose first convolution has a stride of 2."""
    layers: list[nn.Module] = [
        nn.Conv2d(3, width, 3, stride=2, padding=1, bias=False),
        nn.GroupNorm(width // 4, width),
        nn.ReLU(),
    ]
    before = width
    for after in (width, 2 * width, 4 * width):
        for number in range(blocks):
            layers.append(ResidualBlock(before, after, 2 if number == 0 and after > width else 1))
            before = after
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(before, 10))


def step(model: nn.Module, optimizer: torch.optim.Optimizer, x: Tensor, y: Tensor) -> None:
    """Be the body of the loop."""
    optimizer.zero_grad()
    cross_entropy(model(x), y).backward()
    optimizer.step()


def images(data: Path) -> Data:
    """Return the training images."""
    return cifar10(data=data).train


def loop(data: Data, steps: int, body: Step = step, lr: float = LR, momentum: float = MOMENTUM) -> Loop:
    """Return a training as a verifier has it, or another one."""
    model = resnet()
    optimizer = torch.optim.SGD(model.parameters(), lr=lr, momentum=momentum)
    return Loop(model, optimizer, data, body, steps=steps, batch=BATCH)


def trained(procedure: Loop, rand: Rand, every: int, begin: State | None = None) -> list[State]:
    """Return the checkpoints of a training."""
    states = [procedure.begin(rand) if begin is None else begin]
    for first in range(0, procedure.steps, every):
        last = min(first + every, procedure.steps)
        states.append(procedure.replay(states[-1], first, last, rand, every))
    return states


@dataclass(frozen=True)
class Committed:
    """Checkpoints of any origin, committed to as a worker does, under a claim that they are of an agreed training."""

    claim: Claim
    states: list[State]
    tree: Merkle

    @classmethod
    def to(cls, states: list[State], agreed: Loop, every: int, nonce: str = NONCE) -> Committed:
        """Commit to states."""
        job, leaves = make_job(agreed, nonce, every), []
        for number, state in enumerate(states):
            first, last = job.checkpoint_step(number), job.checkpoint_step(number + 1)
            leaves.append(checkpoint_leaf(first, digest_of_state(state), agreed.drawn(first, last, job.rand)))
        return cls(signed_claim(job, Platform(**vars(current_determinism())), leaves, SIGNER), states, Merkle(leaves))

    def opening(self, number: int) -> list[bytes]:
        """See `CheckpointSource`."""
        return self.tree.opening(number)

    def state(self, number: int, first: State) -> State:
        """See `CheckpointSource`."""
        return self.states[number]


Replay = Callable[[State, int], State]
"""Does the steps after a checkpoint, given its number, as a worker says that they were done."""
