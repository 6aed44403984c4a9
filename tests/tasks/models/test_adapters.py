import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

import quorate
from quorate.tasks import Data, Task


class Adapted(nn.Module):
    """A large frozen layer that is used twice, with an adapter, as `peft` names it."""

    def __init__(self):
        super().__init__()
        self.peft_config = {"default": None}
        self.base = nn.Linear(4, 4, bias=False).requires_grad_(False)
        self.again = self.base
        self.lora_A, self.lora_B = (nn.ModuleDict({"default": nn.Linear(4, 4, bias=False)}) for _ in range(2))
        self.lora_A.requires_grad_(False)

    def forward(self, x):
        return self.again(self.base(x)) + self.lora_B["default"](self.lora_A["default"](x))


def task():
    x = torch.randn(20, 4, generator=torch.Generator().manual_seed(0))
    return Task(Adapted, nn.functional.mse_loss, Data(x, x), Data(x, x))


@pytest.mark.integration
def test_the_frozen_model_is_not_stored_and_runs_that_hold_it_still_load(tmp_path):
    recipe = {
        "workers": 1,
        "program": {"name": "synchronous_sgd", "steps": 3, "batch": 4},
        "optimizer": {"name": "sgd"},
    }
    recipe["optimizer"]["lr"] = 0.1
    run = quorate.run(recipe | {"task": {"name": f"{__name__}:task"}}, out=tmp_path / "run")
    path = run.folder / "parameters.safetensors"
    held = load_file(path)
    assert set(held) == {"lora_A.default.weight", "lora_B.default.weight"}
    model, x = quorate.load(run.folder).model, torch.ones(1, 4)
    weight = model.base.weight.clone()
    save_file(held | {"base.weight": weight, "again.weight": weight.clone()}, path)  # as of version 0.2
    assert torch.equal(quorate.load(run.folder).model(x), model(x))
    again = quorate.run(
        recipe | {"task": {"name": f"{__name__}:task", "weights": str(run.folder)}}, out=tmp_path / "again"
    )
    assert again.result["loss"] < run.result["loss"]
