"""A model with BatchNorm, a frozen layer and a constant buffer, whose weights only the server has."""

import asyncio
import runpy

import torch
from safetensors.torch import save_file

from quorate.runs import run_folder
from quorate.runs.federation.client import run_client
from quorate.runs.recipe.recipe import parse
from quorate.runs.run import simulate
from tests.engines.federation_lab import create_identities, lab

SCRIPT = """
import torch
from torch import nn

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("shift", torch.zeros(4))
        self.layers = nn.Sequential(nn.Linear(4, 6).requires_grad_(False), nn.BatchNorm1d(6), nn.Linear(6, 2))

    def forward(self, x):
        return self.layers(x + self.shift)

def model():
    return Net()

def own_loss(output, y):
    return (output[:, 0] - y).abs().mean()

x = torch.randn(211, 4, generator=torch.Generator().manual_seed(0))
y = (x[:, 0] > 0).long()
train_data = test_data = x, y
other_data = x[:100], y[:100]
"""
SECURE = "privacy = {secure_aggregation = true}\n"


def write_model(folder):
    """Write script and weights, and return the model in evaluation mode with all inputs and labels."""
    (folder / "net.py").write_text(SCRIPT)
    script = runpy.run_path(str(folder / "net.py"))
    model = script["model"]().eval()
    generator = torch.Generator().manual_seed(1)
    for name, tensor in model.state_dict().items():
        if tensor.is_floating_point():
            tensor.uniform_(0.5 if "var" in name else -1, 1, generator=generator)
    save_file(model.state_dict(), folder / "start.safetensors")
    return model, script["x"], script["y"]


def format_recipe(program, task='loss = "cross_entropy"', more=""):
    task = f'name = "script", file = "net.py", weights = "start.safetensors", {task}'
    return f"workers = 3\ntask = {{{task}}}\nprogram = {{{program}}}\n{more}"


def run_simulated(folder, text):
    simulate(parse(text, "given", folder), 3, folder / "simulated", more={run_folder.WITHOUT_REPORT: "a test"})
    return folder / "simulated"


def run_real(folder, text, identities=None):
    """Run a federation whose clients have the script, but not the weights."""
    site = folder / "site"
    site.mkdir(exist_ok=True)
    (site / "net.py").write_text(SCRIPT)

    identities = identities or create_identities(folder, 3)

    async def main():
        async with lab(folder, parse(text, "given", folder), identities) as it:
            recipe = parse(text, "given", site)
            clients = [
                run_client(it.identity(each), recipe, folder / f"h{each}", part=(each, 3), give_up=30)
                for each in range(3)
            ]
            await asyncio.gather(it.server, *clients)

    asyncio.run(asyncio.wait_for(main(), 100))
    return folder / "run"
