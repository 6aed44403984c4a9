"""Two processes train experts in their own loop, and compare them with a plain loop on both batches."""

from contextlib import closing, nullcontext

import torch

import quorate
from quorate.loops.group.training_loop import DistributedLoop
from quorate.programs.synchronous_sgd import synchronous_sgd
from tests.conformance.training import parameter_models as models


def train(wrap, batches):
    torch.manual_seed(0)
    model, (x, y) = models.Experts().double(), models.samples()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02, weight_decay=0.1)
    with wrap(model, optimizer):
        for batch in batches:
            optimizer.zero_grad()
            models.loss(model(x[batch]), y[batch]).backward()
            optimizer.step()
    return model.state_dict()


def main():
    order = torch.arange(models.SAMPLES).view(-1, 2, 2)  # step, rank, sample
    expected = train(lambda model, optimizer: nullcontext(), order.flatten(1))
    with quorate.group() as node:
        for wrap in (
            lambda model, optimizer: DistributedLoop(model, optimizer, synchronous_sgd, node=node),
            lambda model, optimizer: closing(quorate.Overlap(model, node)),
        ):
            torch.testing.assert_close(train(wrap, order[:, node.rank]), expected, rtol=1e-9, atol=1e-9)
    print("passed")


if __name__ == "__main__":
    main()
