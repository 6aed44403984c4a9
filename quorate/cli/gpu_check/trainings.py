"""Short trainings on all ranks, each compared with plain PyTorch, or with the same program on the CPU."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from quorate.cli.gpu_check.findings import Mismatch, Skipped
from quorate.core.extras import install_command
from quorate.loops.distributed import distributed
from quorate.loops.script.sharding import is_sharded

_STEPS = 8
_BATCH = 16
_EXACT = 1e-3  # of the distance that the training has moved the weights, as are the next ones
_SAME_CODEC = 0.1  # a GPU rounds otherwise, which changes some codes
_ANY_CODEC = 0.25
_TIMEOUT = 60.0
_CPU = torch.device("cpu")


def _make_model() -> nn.Module:
    model = nn.Sequential(nn.Linear(32, 128), nn.Tanh(), nn.Linear(128, 4))
    generator = torch.Generator().manual_seed(0)
    for parameter in model.parameters():
        nn.init.uniform_(parameter, -0.1, 0.1, generator)
    return model


def _flatten(model: nn.Module) -> Tensor:
    parameters: list[Any] = list(model.parameters())
    whole = [each.full_tensor() if is_sharded(each) else each for each in parameters]
    return torch.cat([each.detach().cpu().flatten() for each in whole])


def _train(
    device: torch.device, ranks: Sequence[int], program: str | None = None, mesh: Any = None, **settings: Any
) -> Tensor:
    """Return the weights after training on the samples of some ranks; without a program, this process trains alone."""
    model = _make_model().to(device)
    if mesh is not None:
        fully_shard(model, mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    with nullcontext() if program is None else distributed(model, optimizer, program, timeout=_TIMEOUT, **settings):
        for step in range(_STEPS):
            draws = [torch.Generator().manual_seed(100 * step + rank) for rank in ranks]
            inputs = torch.cat([torch.randn(_BATCH, 32, generator=each) for each in draws]).to(device)
            optimizer.zero_grad()
            nn.functional.mse_loss(model(inputs), inputs[:, :4]).backward()
            optimizer.step()
    return _flatten(model)


def _compare(found: Tensor, expected: Tensor, reference: str, tolerance: float, device: torch.device) -> str:
    """Describe the difference, or raise if it is too large, or if the ranks have different weights."""
    of_first = found.to(device, copy=True)
    dist.broadcast(of_first, 0)
    if not torch.equal(of_first.cpu(), found):
        raise Mismatch("the ranks have ended with different weights")
    error = float((found - expected).norm() / (expected - _flatten(_make_model())).norm())
    text = f"differs from {reference} by {error:.1g} of the weights' change"
    if not error <= tolerance:
        raise Mismatch(f"{text}, where {tolerance:g} is allowed")
    return text


def check_all_reduce(device: torch.device) -> str:
    """Sum a tensor without any code of Quorate, to tell a broken installation from a fault of ours."""
    size = dist.get_world_size()
    values = torch.full((1 << 16,), dist.get_rank() + 1.0, device=device)
    dist.all_reduce(values)
    if not bool((values == size * (size + 1) / 2).all()):
        raise Mismatch("PyTorch's own all-reduce gives a wrong sum")
    return "the sum is right"


def check_gradients(device: torch.device) -> str:
    """Train by the default program."""
    found = _train(device, [dist.get_rank()], "synchronous_sgd")
    return _compare(found, _train(_CPU, range(dist.get_world_size())), "plain PyTorch", _EXACT, device)


def check_program(device: torch.device, program: str, **settings: Any) -> str:
    """Train by local steps with a codec."""
    found, expected = (_train(each, [dist.get_rank()], program, **settings) for each in (device, _CPU))
    return _compare(found, expected, "the CPU", _SAME_CODEC, device)


def check_federation(device: torch.device, invitation: Path) -> str:
    """Train as one worker of a federation, which consists of all ranks."""
    if not invitation.exists():
        raise Skipped(f"it needs {install_command('federation')}")
    settings = {"federation": invitation, "fragments": 2, "overlap": 1, "steps": _STEPS}
    found = _train(device, [dist.get_rank()], "streaming_sgd", **settings)
    return _compare(found, _train(_CPU, range(dist.get_world_size())), "plain PyTorch", _ANY_CODEC, device)


def check_shards(device: torch.device) -> str:
    """Train a model that FSDP2 shards within each of two nodes; with fewer than four GPUs, each rank is a node."""
    size = dist.get_world_size()
    if dist.get_backend() != "nccl":
        raise Skipped("FSDP2 needs a GPU for each process")
    shape = (2, size // 2) if size % 2 == 0 else (size, 1)
    mesh = init_device_mesh(device.type, shape, mesh_dim_names=("nodes", "shard"))["shard"]
    found = _train(device, [dist.get_rank()], "streaming_sgd", mesh, fragments=1)
    return _compare(found, _train(_CPU, range(size)), "plain PyTorch", _ANY_CODEC, device)


def _find_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


@contextmanager
def serve_federation(folder: Path, invitation: Path) -> Iterator[None]:
    """Run a server on the loopback interface, and write an invitation, if the extra is installed."""
    if not all(map(find_spec, ("grpc", "cryptography"))):
        yield
        return
    from quorate.network.identity import provisioning

    port = _find_port()
    provisioning.init(folder / "net", hosts=["127.0.0.1"], port=port, control_port=_find_port())
    provisioning.invite(folder / "net", "worker", invitation)
    words = ["federation", "serve", "--identity", "net", "--out", "run", "--address", f"127.0.0.1:{port}"]
    quiet = subprocess.DEVNULL
    with subprocess.Popen([sys.executable, "-m", "quorate", *words], cwd=folder, stdout=quiet, stderr=quiet) as server:
        try:
            yield
        finally:
            server.kill()
