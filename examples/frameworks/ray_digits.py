"""Ray Train with DiLoCo on two workers: a classifier of handwritten digits.

    python examples/frameworks/ray_digits.py

Without the two lines that are marked, the script trains with DDP. There is one `with` for each epoch, so the model is
the workers' average when it is evaluated and saved. Quorate's state stays with the optimizer, which each worker saves.
"""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

import ray.train
import ray.train.torch
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import quorate  # Quorate

EPOCHS = 6


def train_worker():
    torch.manual_seed(0)
    pixels, labels = load_digits(return_X_y=True)
    x, y = torch.tensor(pixels / 16, dtype=torch.float32), torch.tensor(labels)
    loader = DataLoader(TensorDataset(x[:1500], y[:1500]), batch_size=32, shuffle=True)
    loader = ray.train.torch.prepare_data_loader(loader)
    network = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    model = ray.train.torch.prepare_model(network)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(loader) // 2)
    parts = {"model": network, "optimizer": optimizer, "schedule": schedule}
    file, first_epoch = f"rank-{ray.train.get_context().get_world_rank()}.pt", 0
    if checkpoint := ray.train.get_checkpoint():
        with checkpoint.as_directory() as folder:
            saved = torch.load(Path(folder, file), weights_only=True)
        for name, part in parts.items():
            part.load_state_dict(saved[name])
        first_epoch = saved["epoch"] + 1

    for epoch in range(first_epoch, EPOCHS):
        loader.sampler.set_epoch(epoch)
        with quorate.distributed(model, optimizer, "diloco", period=8):  # Quorate
            for number, (inputs, targets) in enumerate(loader):
                (nn.functional.cross_entropy(model(inputs), targets) / 2).backward()
                if number % 2 == 1:
                    nn.utils.clip_grad_norm_(model.parameters(), 0.25)
                    optimizer.step()
                    schedule.step()
                    optimizer.zero_grad()

        accuracy = (network(x[1500:]).argmax(1) == y[1500:]).float().mean().item()
        with tempfile.TemporaryDirectory() as folder:
            torch.save({name: part.state_dict() for name, part in parts.items()} | {"epoch": epoch}, Path(folder, file))
            ray.train.report({"accuracy": accuracy}, ray.train.Checkpoint.from_directory(folder))


if __name__ == "__main__":
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    trainer = ray.train.torch.TorchTrainer(
        train_worker,
        scaling_config=ray.train.ScalingConfig(num_workers=2),
        run_config=ray.train.RunConfig(
            storage_path=str(Path("output").resolve()), failure_config=ray.train.FailureConfig(max_failures=1)
        ),
    )
    print(f"test accuracy {trainer.fit().metrics['accuracy']:.4f}")
