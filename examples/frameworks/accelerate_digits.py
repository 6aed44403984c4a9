"""Accelerate with DiLoCo: a classifier of handwritten digits.

    torchrun --nproc-per-node 2 examples/frameworks/accelerate_digits.py

Without the two lines that are marked, the script trains with DDP.
"""

from __future__ import annotations

import torch
from accelerate import Accelerator
from accelerate.utils import DataLoaderConfiguration, set_seed
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import quorate  # Quorate

EPOCHS = 6


def train(output="output", first_epoch=0):
    set_seed(0)
    accelerator = Accelerator(
        cpu=not torch.cuda.is_available(),
        gradient_accumulation_steps=2,
        dataloader_config=DataLoaderConfiguration(use_seedable_sampler=True),
    )
    pixels, labels = load_digits(return_X_y=True)
    x, y = torch.tensor(pixels / 16, dtype=torch.float32), torch.tensor(labels)
    loader = DataLoader(TensorDataset(x[:1500], y[:1500]), batch_size=32, shuffle=True)
    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(loader) // 2 + 3)
    model, optimizer, loader, schedule = accelerator.prepare(model, optimizer, loader, schedule)
    if first_epoch:
        accelerator.load_state(f"{output}/epoch-{first_epoch - 1}")

    with quorate.distributed(model, optimizer, "diloco", period=8, accelerator=accelerator):  # Quorate
        for epoch in range(first_epoch, EPOCHS):
            loader.set_epoch(epoch)
            for inputs, targets in loader:
                with accelerator.accumulate(model):
                    accelerator.backward(nn.functional.cross_entropy(model(inputs), targets))
                    if accelerator.sync_gradients:
                        accelerator.clip_grad_norm_(model.parameters(), 0.25)
                    optimizer.step()
                    schedule.step()
                    optimizer.zero_grad()
            accelerator.save_state(f"{output}/epoch-{epoch}")

    accelerator.save_model(model, output)
    with torch.no_grad():
        predictions = model(x[1500:].to(accelerator.device)).argmax(1).cpu()
    accuracy = (predictions == y[1500:]).float().mean().item()
    accelerator.print(f"test accuracy {accuracy:.4f}")
    return accelerator.unwrap_model(model), accuracy


if __name__ == "__main__":
    train()
