cat > train.py <<'END'
import lightning
import torch
from torch.utils.data import DataLoader

from quorate.integrations.lightning import QuorateStrategy


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def training_step(self, batch):
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


strategy = QuorateStrategy("diloco", period=2, start_method="fork")
trainer = lightning.Trainer(strategy=strategy, accelerator="cpu", devices=2, max_epochs=1, logger=False)
trainer.fit(Model(), DataLoader(torch.arange(12.0).view(6, 2) / 12))
END
python train.py
test -s checkpoints/epoch=0-step=3.ckpt
