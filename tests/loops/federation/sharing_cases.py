"""Workers without `samples` that average their gradients through a real server, against one plain loop."""

from __future__ import annotations

import torch
from torch import nn

import quorate
from tests.integrations.launch import run_cases
from tests.loops import optimizers
from tests.loops.federation import machines
from tests.loops.federation.machines import Federation, compute_loss, make_batch, require_same
from tests.loops.federation.node_cases import start_node

STEPS = 80  # in which the server gets the model in between, too


def create(kind, seed=0):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
    optimizer = kind(model.parameters(), 0.01)
    return model, optimizer, torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)


def run_steps(model, optimizer, scheduler, get_batch):
    for step in range(STEPS):
        optimizer.zero_grad()
        compute_loss(model, get_batch(step)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.3)
        optimizer.step()
        scheduler.step()
    return model.state_dict()


def train(number, rank=0, size=1, *, kind, seed=0, **settings):
    model, optimizer, scheduler = create(kind, seed)
    with quorate.distributed(model, optimizer, steps=STEPS, **settings):
        run_steps(model, optimizer, scheduler, lambda step: make_batch(number, step)[rank::size])
    return model.state_dict()


def compare(name, states, kind, workers, tolerance):
    plain = run_steps(*create(kind), lambda step: torch.cat([make_batch(each, step) for each in range(workers)]))
    print(f"{name}: largest difference {max((states[0][key] - plain[key]).abs().max() for key in plain):.1e}")
    require_same(states, plain, tolerance)


def case_synchronous_sgd_clips_and_steps_with_the_mean_gradient(folder):
    """The second worker has two processes."""
    for masks in (False, True):
        settings = {"kind": torch.optim.AdamW, "workers": 3, "secure_aggregation": masks}
        with Federation(folder / str(masks)) as net:
            nodes = [start_node(net, train, *each, **settings) for each in enumerate((1, 2, 1))]
            states = [each.result() for node in nodes for each in node]
            assert "QuorateWarning" not in nodes[0][0].log, nodes[0][0].log
        compare(f"synchronous_sgd, secure_aggregation={masks}", states, torch.optim.AdamW, 3, 1e-4)


def train_with_batch_norm(number, steps, **settings):
    model, optimizer = machines.create(torch.float32)
    with quorate.distributed(model, optimizer, steps=STEPS, workers=2, **settings):
        for step in range(steps):
            machines.take_step(model, optimizer, make_batch(number, step))
        if steps < STEPS:
            raise ValueError("this worker fails")
    return dict(model.named_parameters())


def case_batch_norm_sees_each_workers_batch_as_with_ddp(folder):
    model, optimizer = machines.create(torch.float32)
    for step in range(STEPS):
        optimizer.zero_grad()
        sum(compute_loss(model, make_batch(number, step)) / 2 for number in (0, 1)).backward()
        optimizer.step()
    with Federation(folder) as net:
        workers = [net.join(train_with_batch_norm, each, steps=STEPS) for each in (0, 1)]
        require_same([each.result() for each in workers], dict(model.named_parameters()), 1e-4)


def case_a_worker_that_goes_on_alone_says_so(folder):
    with Federation(folder) as net:
        first, _ = (net.join(train_with_batch_norm, each, steps=(STEPS, 5)[each], timeout=3) for each in (0, 1))
        assert "the gradients of only 1 of the 2 workers" in first.wait()


def case_optimizers_that_undo_merges_make_the_steps_of_a_plain_loop(folder):
    for kind in (optimizers.MasterWeights, optimizers.EarlyMasterWeights, optimizers.ScheduleFree):
        with Federation(folder / kind.__name__) as net:
            workers = [net.join(train, each, kind=kind, program="auto", codec="identity", workers=2) for each in (0, 1)]
            compare(kind.__name__, [each.result() for each in workers], kind, 2, 1e-4)


def case_such_an_optimizer_stays_near_the_plain_loop_with_compression(folder):
    kind = optimizers.EarlyMasterWeights
    with Federation(folder) as net:
        workers = [net.join(train, each, kind=kind, program="auto", workers=2) for each in (0, 1)]
        compare("compressed", [each.result() for each in workers], kind, 2, 0.05)


def case_such_an_optimizer_refuses_other_first_weights_than_it_has_copied(folder):
    kind = optimizers.EarlyMasterWeights
    with Federation(folder) as net:
        _, second = (net.join(train, each, kind=kind, seed=each, program="auto", workers=2) for each in (0, 1))
        assert "build the model with the same seed" in second.wait()


if __name__ == "__main__":
    run_cases(globals())
