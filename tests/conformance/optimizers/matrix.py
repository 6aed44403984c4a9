"""An optimizer with each way to train, against plain PyTorch on the pooled data.

Each of two workers has only half of a regression's features. So the mean of their separate optima leaves a quarter of
the initial error, and the optimum of the pooled data leaves none.
"""

from __future__ import annotations

import warnings
from contextlib import nullcontext
from functools import partial

import torch
from torch import nn

from quorate.core.errors import QuorateError
from tests.loops.transports import gather, join, on_slow_link, run_in_federation, run_in_group

TOLERANCE = 0.03
"""The share of the initial error by which a result may exceed that of plain PyTorch."""
WAYS = {
    "gradients": {},
    "streaming": {"program": "streaming_sgd", "fragments": 2, "scatter": True, "codec": "int2"},
    "switch": {"program": "auto"},
    "federation": {"program": "auto", "accept": ["unknown length"]},
}
DTYPES = (torch.float32, torch.bfloat16)


def train(make, dtype, width, steps, settings, rank=None, distribute=None, pause=lambda: None):
    """Return the share of the error that is left, and the weights before and after the last average."""
    torch.manual_seed(0)
    target = 0.1 * torch.randn(width, width)
    model = nn.Embedding(width, width, sparse=getattr(make, "func", None) is torch.optim.SparseAdam)
    nn.init.normal_(model.weight, std=0.1)
    initial = (model.weight.detach() - target).square().sum()
    optimizer = make(list(model.to(dtype).parameters()))
    group = optimizer.param_groups[0]
    scheduler = []
    if group["lr"] is not None:
        scheduler.append(
            torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: max(0, min(1, 2 - 2 * step / steps)))
        )
    sources = {each: torch.Generator().manual_seed(each) for each in ((0, 1) if rank is None else (rank,))}
    torch.manual_seed(rank or 0)
    with distribute(model, optimizer, scheduler=scheduler, **settings) if distribute else nullcontext():
        getattr(optimizer, "train", bool)()
        for _ in range(steps):
            pause()
            optimizer.zero_grad()
            for owner, generator in sources.items():
                features = torch.arange(owner, width, 2)
                inputs = torch.randn(width, len(features), generator=generator)
                errors = inputs @ (model(features).float() - target[features])
                (errors.square().sum() / width / len(sources)).backward()
            optimizer.step()
            for each in scheduler:
                each.step()
        own = model.weight.detach().clone()
    getattr(optimizer, "eval", bool)()
    return float((model.weight.detach() - target).square().sum() / initial), own, model.weight.detach()


def judge(script, way, plain):
    """Return "equal", "equal by gradients" or "refused", or else what is wrong."""
    try:
        with on_slow_link(finds_drift=True) as output, warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            first, second = (run_in_federation if way == "federation" else run_in_group)(partial(script, WAYS[way]))
    except QuorateError as error:
        return "refused" if "use " in error.hint else f"wrong: {error}"
    said = output.getvalue() + "".join(str(each.message) for each in caught)
    if way != "federation":
        said = gather(said)[0]
    by_gradients = "would undo" in said
    if way == "switch" and ("synchronous_sgd" not in said or ("streaming_sgd" in said) == by_gradients):
        return f"wrong: it has not switched, {said}"
    if not first[0] <= plain + TOLERANCE:
        return f"wrong: {first[0]:.3f} of the error is left, not {plain:.3f}"
    is_synchronous = by_gradients or way in ("gradients", "switch")
    if not torch.equal(first[2], second[2]) or (is_synchronous and not torch.equal(first[1], second[1])):
        return "wrong: the workers differ"
    return "equal by gradients" if by_gradients else "equal"


def run_row(make, width, steps, dtypes=DTYPES):
    """Return the verdicts by way and dtype; both ranks call this, and share the federations."""
    rank = join()
    verdicts = {}
    scripts = {dtype: partial(train, make, dtype, width, steps) for dtype in dtypes}
    plain = {dtype: measure_plainly(script) for dtype, script in scripts.items()}
    for way in WAYS:
        for dtype in dtypes[rank::2] if way == "federation" else dtypes:
            verdicts[way, dtype] = judge(scripts[dtype], way, plain[dtype])
    first, second = gather(verdicts)
    return second | first, plain


def measure_plainly(script):
    try:
        return script({})[0]
    except TypeError:  # LBFGS needs a closure, and must be refused
        return -1.0
