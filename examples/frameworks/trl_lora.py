"""TRL's SFTTrainer with DiLoCo: float32 LoRA adapters on a bfloat16 base. Only the adapters are exchanged.

    torchrun --nproc-per-node 2 examples/frameworks/trl_lora.py

Without the two lines that are marked, the script trains with DDP. The base is tiny and has random weights, so that
nothing is downloaded; for real work, load the model and the tokenizer with `from_pretrained`.
"""

from __future__ import annotations

import os

os.environ.setdefault("HF_HUB_DISABLE_TELEMETRY", "1")  # TRL reports its use otherwise

import torch
from datasets import Dataset
from peft import LoraConfig, get_peft_model
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast, set_seed
from trl import SFTConfig, SFTTrainer

from quorate.integrations.transformers import distribute  # Quorate


def make_base():
    """Return a bfloat16 model, and a tokenizer with one token for each character."""
    characters = ["<end>", *"0123456789+= "]
    tokenizer = Tokenizer(models.WordLevel({each: number for number, each in enumerate(characters)}, "<end>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Split("", "isolated")
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=len(characters), **sizes)).to(torch.bfloat16)
    return model, PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<end>", pad_token="<end>")


def train(output="output", checkpoint=None):
    set_seed(0)
    base, tokenizer = make_base()
    model = get_peft_model(base, LoraConfig(r=4, target_modules="all-linear", task_type="CAUSAL_LM"))
    texts = Dataset.from_dict({"text": [f"{a} + {b} = {a + b}" for a in range(16) for b in range(16)]})
    arguments = SFTConfig(
        output,
        max_steps=20,
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        learning_rate=0.01,
        max_grad_norm=0.1,
        save_steps=10,
        bf16=False,
        use_cpu=not torch.cuda.is_available(),
        report_to="none",
    )
    trainer = SFTTrainer(model, arguments, train_dataset=texts, processing_class=tokenizer)
    distribute(trainer, "diloco", period=8)  # Quorate
    trainer.train(resume_from_checkpoint=checkpoint)
    trainer.save_model()
    return trainer


if __name__ == "__main__":
    train()
