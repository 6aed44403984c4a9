"""A run of a large model holds no more copies of it than a plain loop, and has the bits of a small model's paths."""

import weakref

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional
from torch.utils._python_dispatch import TorchDispatchMode

import quorate
from quorate.core import memory
from quorate.engines.simulator import collectives
from quorate.runs import run_folder
from quorate.runs.run import resume
from quorate.training import optimizer
from quorate.training.call_mode import find_tensors

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("shared_tensors")]

WIDTH, LAYERS = 128, 12
MODEL_BYTES = 4 * LAYERS * WIDTH * WIDTH
ADAMW = {"name": "adamw", "lr": 0.01}


class LiveBytes(TorchDispatchMode):
    """Counts the bytes of the storages that operations have returned and that are still alive."""

    def __init__(self):
        super().__init__()
        self.alive, self.peak = {}, 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **(kwargs or {}))
        for tensor in find_tensors(result):
            storage = tensor.untyped_storage()
            # A storage that can't be resized is the mapping of a file.
            if storage.nbytes() >= 4096 and storage.resizable() and id(storage) not in self.alive:
                self.alive[id(storage)] = storage.nbytes()
                weakref.finalize(storage, self.alive.pop, id(storage))
                self.peak = max(self.peak, sum(self.alive.values()))
        return result


def make_layers():
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))


class Irregular(nn.Module):
    """Has a shared layer, an unused one, a sparse gradient and running statistics."""

    def __init__(self):
        super().__init__()
        self.shared, self.unused, self.norm = nn.Linear(WIDTH, WIDTH), nn.Linear(2, 2), nn.BatchNorm1d(WIDTH)
        self.table = nn.Embedding(2, WIDTH, sparse=True)

    def forward(self, x):
        return self.shared(self.norm(self.shared(x) + self.table((x[:, 0] > 0).long())))


def train(model, out, workers=1, steps=3, **tables):
    x = torch.randn(24, WIDTH, generator=torch.Generator().manual_seed(0))
    tables = {"optimizer": ADAMW, "diagnosis": {"trials": 0}, "steps": steps, "batch": 4} | tables
    quorate.run(model, (x, x), (x[:4], x[:4]), loss=functional.mse_loss, simulate=workers, out=out, **tables)
    return load_file(out / "parameters.safetensors")


@pytest.fixture(autouse=True)
def _small_pieces_and_no_report(monkeypatch):
    monkeypatch.setattr(optimizer, "_PIECE", 1 << 13)
    monkeypatch.setattr(collectives, "_PIECE", 1 << 10)
    monkeypatch.setattr(run_folder, "write_report", lambda *_: None)


@pytest.mark.parametrize("settings", [{}, {"clip_norm": 0.01}], ids=["plain", "clipped"])
def test_a_whole_run_holds_parameters_gradient_and_two_moments(settings, tmp_path, monkeypatch):
    monkeypatch.setattr(memory, "LARGE_MODEL", 0)
    with LiveBytes() as live:
        train(make_layers, tmp_path / "run", optimizer=ADAMW | settings, record={"checkpoint": 2, "evaluate": 2})
    assert 4 <= live.peak / MODEL_BYTES < 4.5


@pytest.mark.parametrize(
    ("workers", "tables"),
    [
        (1, {"training": {"accumulate": 2}}),
        (2, {"optimizer": ADAMW | {"clip_norm": 0.01}}),
        (3, {"optimizer": {"name": "sgd", "lr": 0.1, "weight_decay": 0.1}}),
    ],
)
def test_the_paths_of_large_models_give_the_same_bits(workers, tables, tmp_path, monkeypatch):
    expected = train(Irregular, tmp_path / "small", workers, **tables)
    monkeypatch.setattr(memory, "LARGE_MODEL", 0)
    torch.testing.assert_close(train(Irregular, tmp_path / "large", workers, **tables), expected, rtol=0, atol=0)


def test_a_resumed_run_trains_the_tensors_of_its_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr(memory, "LARGE_MODEL", 0)
    (tmp_path / "recipe.toml").write_text(
        'workers = 1\n[task]\nname = "language_model"\nfile = "a.txt"\nlength = 2\nlayers = 4\n'
        '[program]\nname = "synchronous_sgd"\nsteps = 4\nbatch = 1\n[optimizer]\nname = "adamw"\n'
        "[record]\ncheckpoint = 2\n[diagnosis]\ntrials = 0\n"
    )
    (tmp_path / "a.txt").write_text("the quick brown fox jumps over")
    quorate.run(tmp_path / "recipe.toml", data=tmp_path, out=tmp_path / "run")
    facts = run_folder.read(tmp_path / "run")
    max((tmp_path / "run" / "checkpoints").iterdir()).unlink()
    run_folder.update(tmp_path / "run", run_folder.INTERRUPTED)
    with LiveBytes() as live:
        result = resume(tmp_path / "run")
    assert result["parameters_sha256"] == facts["result"]["parameters_sha256"]
    assert live.peak / (4 * facts["parameters"]) < 4.5
