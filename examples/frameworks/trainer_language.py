"""transformers' Trainer with DiLoCo: a tiny Llama learns to continue sequences of numbers.

    torchrun --nproc-per-node 2 examples/frameworks/trainer_language.py

Without the two lines that are marked, the script trains with DDP.
"""

from __future__ import annotations

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, set_seed

from quorate.integrations.transformers import distribute  # Quorate


def make_sample(number):
    """Return 16 tokens that count upwards. The loss ignores the first few, as it would ignore a prompt."""
    tokens = (number + torch.arange(16) * (1 + number % 3)) % 32
    return {"input_ids": tokens, "labels": tokens.masked_fill(torch.arange(16) < number % 7, -100)}


def train(output="output", checkpoint=None):
    set_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=32, **sizes))
    samples = [make_sample(number) for number in range(288)]
    arguments = TrainingArguments(
        output,
        max_steps=30,
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        learning_rate=0.01,
        warmup_steps=4,
        max_grad_norm=0.5,
        eval_strategy="steps",
        eval_steps=10,
        save_steps=10,
        use_cpu=not torch.cuda.is_available(),
        report_to="none",
    )
    trainer = Trainer(model, arguments, train_dataset=samples[:256], eval_dataset=samples[256:])
    distribute(trainer, "diloco", period=8)  # Quorate
    trainer.train(resume_from_checkpoint=checkpoint)
    trainer.save_model()
    return trainer


if __name__ == "__main__":
    train()
