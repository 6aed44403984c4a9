"""Lightning with DiLoCo on two processes: a classifier of handwritten digits.

    python examples/frameworks/lightning_digits.py

Without the two lines that are marked, the script trains with DDP.
"""

from __future__ import annotations

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from quorate.integrations.lightning import QuorateStrategy  # Quorate


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))

    def training_step(self, batch):
        return nn.functional.cross_entropy(self.layers(batch[0]), batch[1])

    def validation_step(self, batch):
        accuracy = (self.layers(batch[0]).argmax(1) == batch[1]).float().mean()
        self.log("accuracy", accuracy, sync_dist=True, prog_bar=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.estimated_stepping_batches)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}


def train(output="output", checkpoint=None):
    lightning.seed_everything(0)
    pixels, labels = load_digits(return_X_y=True)
    x, y = torch.tensor(pixels / 16, dtype=torch.float32), torch.tensor(labels)
    training = DataLoader(TensorDataset(x[:1500], y[:1500]), batch_size=32, shuffle=True)
    validation = DataLoader(TensorDataset(x[1500:], y[1500:]), batch_size=256)
    model = Classifier()
    trainer = lightning.Trainer(
        strategy=QuorateStrategy("diloco", period=8),  # Quorate
        accelerator="cpu",
        devices=2,
        max_epochs=6,
        accumulate_grad_batches=2,
        gradient_clip_val=0.25,
        callbacks=[ModelCheckpoint(output, "{epoch}", save_top_k=-1)],
        logger=False,
    )
    trainer.fit(model, training, validation, ckpt_path=checkpoint)
    return trainer


if __name__ == "__main__":
    train()
