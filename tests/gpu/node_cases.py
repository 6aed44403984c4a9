"""Cases of `test_training.py`: two nodes of two GPUs, with whole models, and with FSDP2 in the frameworks."""

from __future__ import annotations

import os
from unittest.mock import patch

import lightning
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from accelerate.state import AcceleratorState
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

from quorate import distributed, split_work
from quorate.integrations.lightning import QuorateStrategy
from quorate.integrations.transformers import distribute
from quorate.programs.scaling import constants
from tests.gpu import plain
from tests.gpu.machine import join_nccl, start_rank
from tests.integrations.launch import run_cases
from tests.loops.group.machine_cases import LAYOUTS, stream_plainly
from tests.loops.transports import gather

STREAM = {"fragments": 2, "adaptive_rate": True, "codec": "int4"}


def use_nodes(count):
    start_rank()
    os.environ["GROUP_RANK"] = str(int(os.environ["RANK"]) * count // 4)


def assemble(model):
    return torch.cat([each.full_tensor().detach().flatten().cpu() for each in model.state_dict().values()])


def case_background_saves_of_shards_are_complete(folder):
    use_nodes(2)
    rank = int(os.environ["RANK"])
    # `async_save` needs a backend for the CPU. The other cases have NCCL alone, so this one comes first.
    dist.init_process_group("cpu:gloo,cuda:nccl", f"file://{folder}.store", rank=rank, world_size=4)
    mesh = init_device_mesh("cuda", (2, 2), mesh_dim_names=("nodes", "shard"))["shard"]
    model = fully_shard(plain.make_model(), mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    rows = torch.randn(64, 7, generator=torch.Generator().manual_seed(0))
    loader = DataLoader(rows, 4, sampler=DistributedSampler(rows, 2, mesh.get_local_rank()))
    pending = None
    expected = []
    with distributed(model, optimizer, "auto", steps=3 * len(loader), timeout=60):
        for epoch in range(3):
            for batch in split_work(loader):
                optimizer.zero_grad()
                plain.compute_loss(model, batch.cuda()).backward()
                optimizer.step()
            if pending is not None:
                pending.result()
            expected.append(assemble(model))
            weights, moments = get_state_dict(model, optimizer)
            pending = dcp.async_save({"model": weights, "optimizer": moments}, checkpoint_id=folder / str(epoch))
    pending.result()
    dist.barrier()
    dist.destroy_process_group()
    for epoch, flat in enumerate(expected):
        loaded = plain.make_model(1)
        dcp.load({"model": loaded.state_dict()}, checkpoint_id=folder / str(epoch), no_dist=True)
        plain.assert_close(plain.flatten(loaded), flat, epoch, 0)


def case_whole_models_equal_plain_pytorch(folder):
    rank = join_nccl()
    use_nodes(2)
    model = plain.make_model().cuda()
    optimizer = plain.make_optimizer(model)
    with distributed(model, optimizer, "streaming_sgd", fragments=2):
        plain.train(model, optimizer, range(9), [rank])
    plain.assert_close(plain.flatten(model), stream_plainly(LAYOUTS[0], 9), "streamed")
    expected = plain.make_model()
    plain.train(expected, torch.optim.SGD(expected.parameters(), 0.1), range(3), range(4))
    for codec, tolerance in ((None, 1e-5), ("int8", 5e-4)):
        model = plain.make_model().cuda()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with distributed(model, optimizer, "auto", codec=codec):  # whose first three steps are synchronous
            plain.train(model, optimizer, range(3), [rank])
        plain.assert_close(plain.flatten(model), plain.flatten(expected), codec, tolerance)


def run_trainer(folder, nodes, checkpoint=None):
    use_nodes(nodes)
    AcceleratorState._reset_state(reset_partial_state=True)
    arguments = TrainingArguments(
        folder,
        num_train_epochs=1,
        per_device_train_batch_size=2 * nodes // 2,
        save_steps=12,
        report_to="none",
        disable_tqdm=True,
        ddp_timeout=120,
        fsdp=True,
        fsdp_config={"state_dict_type": "SHARDED_STATE_DICT"},
    )
    torch.manual_seed(0)
    model = GPT2LMHeadModel(GPT2Config(vocab_size=32, n_positions=4, n_embd=8, n_layer=1, n_head=1))
    samples = [{"input_ids": row, "labels": row} for row in torch.randint(32, (64, 4))]
    trainer = distribute(Trainer(model, arguments, train_dataset=samples), "streaming_sgd", split_work=True, **STREAM)
    trainer.train(checkpoint)
    assert next(model.parameters()).device_mesh.size() == 4 // nodes
    assert trainer.state.global_step == 16  # as on one node
    return trainer


def case_trainer_shards_within_nodes_and_resumes_on_more(folder):
    trainer = run_trainer(folder, 2)
    assert int(next(iter(trainer.optimizer.state.values()))["step"]) < 16
    flats = gather(assemble(trainer.model))
    assert all(torch.equal(each, flats[0]) for each in flats)
    resumed = run_trainer(folder / "resumed", 4, str(folder / "checkpoint-12"))
    assert resumed.optimizer.param_groups[0]["quorate_clock"]["passes"] == 1
    dist.barrier()
    if dist.get_rank() == 0:
        dcp_to_torch_save(folder / "checkpoint-16" / "pytorch_model_fsdp_0", folder / "whole.pt")
        state = torch.load(folder / "whole.pt")["model"]
        loaded = GPT2LMHeadModel.from_pretrained(None, config=trainer.model.config, state_dict=state)
        torch.testing.assert_close(torch.cat([each.flatten() for each in loaded.state_dict().values()]), flats[0])


class ShardedModule(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = plain.make_model()
        self.seen = []

    def configure_model(self):
        fully_shard(self.layers, mesh=self.device_mesh["data_parallel"])

    def training_step(self, batch):
        loss = plain.compute_loss(self.layers, batch)
        loss.register_hook(lambda _: self.seen.extend(batch[:, 0].tolist()))  # a repeat calls no such hook
        return loss

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 1e-3)


def run_lightning(folder, nodes, epochs, checkpoint=None):
    use_nodes(nodes)
    trainer = lightning.Trainer(
        accelerator="cuda",
        devices=4,
        strategy=QuorateStrategy("streaming_sgd", timeout=120, split_work=True, **STREAM),
        max_epochs=epochs,
        callbacks=[ModelCheckpoint(folder, "{step}")],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    module = ShardedModule()
    rows = torch.randn(64, 7, generator=torch.Generator().manual_seed(0))
    trainer.fit(module, DataLoader(rows, 2 * nodes // 2, shuffle=True), ckpt_path=checkpoint)
    assert trainer.global_step == 16 * epochs  # as on one node
    return module


def case_lightning_shards_within_nodes_and_resumes_on_more(folder):
    with patch.object(constants, "FITTED", constants.Constants(caution=1)):  # or so short a run would skip no step
        module = run_lightning(folder, 2, epochs=1)
    assert len(module.seen) < 2 * 16
    assert len({each for own in gather(module.seen) for each in own}) == 64
    flats = gather(assemble(module))
    assert all(torch.equal(each, flats[0]) for each in flats)
    resumed = run_lightning(folder / "resumed", 4, epochs=2, checkpoint=folder / "step=16.ckpt")
    assert 0 < (assemble(resumed) - flats[0]).abs().max() < 16 * 2e-3


if __name__ == "__main__":
    run_cases(globals())
