"""Under torchrun: copies of the programs train a user's loop like the originals, also when it is resumed."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest
import torch
from torch import distributed, nn

import quorate
from quorate.core import registry
from quorate.core.errors import QuorateError
from quorate.loops.group.loop_state import RESUMABLE
from quorate.loops.settings import IN_LOOPS
from tests.programs.copied_components import DATA, copy_component, task

SETTINGS = {"period": 2, "site_period": 1, "topology": "ring", "sites": {"ranks": [[0], [1]]}}


def train(name, program):
    known = registry.settings(registry.find("program", name))
    settings = {key: value for key, value in SETTINGS.items() if key in known}
    if name in RESUMABLE:
        settings["codec"] = "int8"
    torch.manual_seed(0)
    model = task(unused=True).model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, weight_decay=0.1)
    x, y = (each[distributed.get_rank() :: 2] for each in DATA)
    for _ in range(2):  # the second loop finds the program's state in the optimizer
        with quorate.distributed(model, optimizer, program, **settings) as loop:
            for _ in range(3):
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(x), y).backward()
                optimizer.step()
            if name in RESUMABLE:
                loop.load_state_dict(loop.state_dict())
    return nn.utils.parameters_to_vector(model.parameters())


def resume_with_differing_shared_state():
    source = Path(copy_component("program", "synchronous_sgd").partition(":")[0]).read_text()
    wrong = Path("wrong.py")
    if distributed.get_rank() == 0:
        source = source.replace("**balancer.shared_state()", '"rank": torch.tensor(node.rank)')
        wrong.write_text(f"{source}import torch")
    distributed.barrier()
    model = task().model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with quorate.distributed(model, optimizer, f"{wrong}:synchronous_sgd") as loop:
        x, y = (each[distributed.get_rank() :: 2] for each in DATA)
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        with loop.checkpoint():
            saved = [optimizer.state_dict()]
        distributed.broadcast_object_list(saved)
        optimizer.load_state_dict(saved[0])


def main():
    os.chdir(sys.argv[1])
    distributed.init_process_group("gloo")
    for name in IN_LOOPS:
        copy = train(name, copy_component("program", name))
        if name != "auto":  # which chooses by measured times
            assert torch.equal(copy, train(name, name)), name
    with pytest.raises(QuorateError, match="commits `rank` as shared"):
        resume_with_differing_shared_state()
    distributed.destroy_process_group()
    print("passed")


if __name__ == "__main__":
    main()
