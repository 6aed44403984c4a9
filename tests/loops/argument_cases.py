"""Tries each pair of a loop's arguments on both transports, and compares the result with the manual's table."""

from __future__ import annotations

import os
import warnings
from functools import partial

import torch
from opacus import GradSampleModule
from opacus.optimizers import DPOptimizer

import quorate
from quorate.core.errors import QuorateError
from tests.integrations.launch import run_cases
from tests.loops import optimizers
from tests.loops.parity_cases import ROOT
from tests.loops.roles import is_computed
from tests.loops.transports import gather, join, run_in_federation, run_in_group

PAGE = ROOT / "docs/details/loop-rules.md"
PROGRAMS = {
    '`"auto"`': {"program": "auto"},
    '`"synchronous_sgd"`': {"program": "synchronous_sgd"},
    '`"diloco"`': {"program": "diloco", "period": 4},
}
OTHERS = {
    "`split_work`": {"splits": True},
    "`samples=`": {"samples": 32},
    "`secure_aggregation=True`": {"secure_aggregation": True},
    '`aggregator="median"`': {"aggregator": "median"},
    "Opacus": {"has_noise": True},
    "an optimizer that undoes merges": {"kind": optimizers.MasterWeights},
}
CELLS = {(True, True): "both", (True, False): "process group", (False, True): "federation", (False, False): "no"}


def train(rank, distribute, pause, splits=False, has_noise=False, kind=torch.optim.AdamW, **settings):
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 1)
    first = model.weight.detach().clone()
    optimizer = kind(model.parameters(), 0.01)
    if has_noise:
        model = GradSampleModule(model)
        optimizer = DPOptimizer(optimizer, noise_multiplier=0.1, max_grad_norm=1.0, expected_batch_size=4)
    batches = list(torch.randn(8, 4, 2))
    with distribute(model, optimizer, **{"program": "auto"} | settings):
        for batch in quorate.split_work(batches) if splits else batches:
            if is_computed():
                pause()
            optimizer.zero_grad()
            model(batch + rank).square().mean().backward()
            optimizer.step()
    return next(model.parameters()).detach() - first


def works(run, settings):
    """Return whether the workers end with one trained model, or False if they refuse the arguments."""
    try:
        first, *others = run(partial(train, **settings))
    except QuorateError:
        return False
    assert 0 < first.norm() < torch.inf, settings
    assert all(each.equal(first) for each in others), settings
    return True


def case_the_manual_shows_which_arguments_work_together(folder):
    """`QUORATE_WRITE_TABLE=1` writes the table into the manual."""
    warnings.simplefilter("ignore")
    rank = join()
    # Each rank has federations of its own, whose workers keep ledgers.
    own = folder / f"rank{rank}"
    own.mkdir(parents=True)
    os.chdir(own)
    os.environ["XDG_STATE_HOME"] = str(own / "state")
    before, heading, after = PAGE.read_text().partition("## Which arguments work together")
    columns = list((PROGRAMS | OTHERS).items())[:-1]
    pairs = {
        (row, column): own | other
        for number, (row, own) in enumerate(OTHERS.items())
        for column, other in columns[: len(PROGRAMS) + number]
    }
    in_group = {pair: works(run_in_group, settings) for pair, settings in pairs.items()}
    own_part = {pair: works(partial(run_in_federation, workers=3), pairs[pair]) for pair in list(pairs)[rank::3]}
    in_federation = {pair: found for part in gather(own_part) for pair, found in part.items()}
    cells = {pair: CELLS[in_group[pair], in_federation[pair]] for pair in pairs}
    rows = [["", *dict(columns)], ["---"] * (len(columns) + 1)]
    rows += [[row, *(cells.get((row, column), "") for column, _ in columns)] for row in OTHERS]
    table = "\n".join(f"| {' | '.join(each)} |".replace("|  ", "| ").replace("|  ", "| ") for each in rows)
    paragraphs = after.split("\n\n")
    place = next(number for number, each in enumerate(paragraphs) if each.startswith("|"))
    if not os.environ.get("QUORATE_WRITE_TABLE"):
        assert paragraphs[place] == table, table
    elif rank == 0:
        paragraphs[place] = table
        PAGE.write_text(before + heading + "\n\n".join(paragraphs))


if __name__ == "__main__":
    run_cases(globals())
