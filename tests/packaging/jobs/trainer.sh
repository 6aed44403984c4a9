export HF_HUB_OFFLINE=1
cat > train.py <<'END'
import os
import socket

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, set_seed

from quorate.integrations.transformers import distribute

SAMPLES = [dict.fromkeys(("input_ids", "labels"), (number + torch.arange(8)) % 32) for number in range(64)]


def make_trainer(folder):
    set_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    batches = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2}
    steps = {"max_steps": 6, "save_steps": 3, "learning_rate": 0.02}
    arguments = TrainingArguments(folder, use_cpu=True, report_to="none", **batches, **steps)
    return Trainer(LlamaForCausalLM(LlamaConfig(vocab_size=32, **sizes)), arguments, train_dataset=SAMPLES)


def train(trainer, checkpoint=None):
    trainer.train(checkpoint)
    torch.distributed.barrier()
    return trainer.model.state_dict()


def main(rank, port):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    ddp = train(make_trainer("ddp"))
    torch.testing.assert_close(train(distribute(make_trainer("synchronous"))), ddp)
    whole = train(distribute(make_trainer("whole"), "diloco", period=4))
    resumed = train(distribute(make_trainer("resumed"), "diloco", period=4), "whole/checkpoint-3")
    torch.testing.assert_close(resumed, whole, rtol=0, atol=0)


with socket.create_server(("127.0.0.1", 0)) as probe:
    free_port = probe.getsockname()[1]
torch.multiprocessing.start_processes(main, (free_port,), nprocs=2, start_method="fork")
END
python train.py
