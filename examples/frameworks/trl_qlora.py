"""The usual QLoRA script, which two or more nodes finish in fewer steps. Only the adapters cross the link.

    torchrun --nnodes 2 --node-rank R --master-addr IP --nproc-per-node GPUS trl_qlora.py MODEL TEXTS.txt

Without the two lines that are marked, it is a script for one GPU. Each line of the file is a text.
"""

from __future__ import annotations

import os
import sys

os.environ.setdefault("HF_HUB_DISABLE_TELEMETRY", "1")  # TRL reports its use otherwise

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer, BitsAndBytesConfig, set_seed
from trl import SFTConfig, SFTTrainer

from quorate.integrations.transformers import distribute  # Quorate


def train(name, file, output="output", seed=0, **settings):
    set_seed(seed)
    has_gpu = torch.cuda.is_available()
    quantization = BitsAndBytesConfig(
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_compute_dtype=torch.bfloat16
    )
    device = int(os.environ.get("LOCAL_RANK", 0)) if has_gpu else "cpu"
    model = AutoModelForCausalLM.from_pretrained(
        name, quantization_config=quantization, dtype=torch.bfloat16, device_map={"": device}
    )
    texts = Dataset.from_text(str(file)).train_test_split(0.05, seed=0)
    usual = {
        "num_train_epochs": 1,
        "per_device_train_batch_size": 2,
        "gradient_accumulation_steps": 4,
        "activation_checkpointing": True,
        "optim": "adamw_8bit",
        "learning_rate": 2e-4,
        "warmup_steps": 5,
        "bf16": True,
    }
    trainer = SFTTrainer(
        model,
        SFTConfig(output, seed=seed, use_cpu=not has_gpu, report_to="none", **usual | settings),
        train_dataset=texts["train"],
        eval_dataset=texts["test"],
        processing_class=AutoTokenizer.from_pretrained(name),
        peft_config=LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM"),
    )
    distribute(trainer, "auto", split_work=True)  # Quorate
    trainer.train()
    print(trainer.evaluate())
    trainer.save_model()
    return trainer


if __name__ == "__main__":
    train(*sys.argv[1:])
