"""An ordinary script that fine-tunes a causal language model: the peer of `benchmarks.large_models.plain_loop`.

It imports nothing of Quorate. Its one argument is a JSON file with the model's name, the texts, the seed and the rows
of each batch, so that it trains on the batches of the recipe. Like the recipe, it leaves the model in the mode in
which `from_pretrained` returns it, so that neither computes dropout.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from transformers import AutoModelForCausalLM, AutoTokenizer


def read_sequences(tokenizer: Any, path: str, length: int) -> Tensor:
    """Return the full sequences (n, length + 1) of a text."""
    tokens = tokenizer(Path(path).read_text(), add_special_tokens=False, verbose=False).input_ids
    return torch.tensor([*tokens, tokenizer.eos_token_id]).unfold(0, length + 1, length)


def compute_loss(model: Any, sequences: Tensor) -> Tensor:
    """Return the mean cross-entropy of the next tokens."""
    logits = model(input_ids=sequences[:, :-1], use_cache=False).logits
    return functional.cross_entropy(logits.flatten(0, 1), sequences[:, 1:].flatten())


def train(plan: dict[str, Any]) -> None:
    """Train, evaluate and save the model; print the test loss, and the CPU time after each step."""
    tokenizer = AutoTokenizer.from_pretrained(plan["model"])
    sequences, test = (read_sequences(tokenizer, plan[name], plan["length"]) for name in ("train", "test"))
    torch.manual_seed(plan["seed"])
    model: Any = AutoModelForCausalLM.from_pretrained(plan["model"], dtype=torch.float32)
    if plan["lora"]:
        import peft

        model = peft.get_peft_model(model, peft.LoraConfig(r=8, lora_alpha=16, task_type="CAUSAL_LM"))
    optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr=plan["lr"])
    times = []
    for rows in plan["batches"]:
        compute_loss(model, sequences[rows]).backward()
        optimizer.step()
        optimizer.zero_grad()
        times.append(time.process_time())
    with torch.no_grad():
        loss = sum(compute_loss(model, part).item() * len(part) for part in test.split(plan["batch"])) / len(test)
    model.save_pretrained(plan["out"])
    print(json.dumps({"loss": loss, "times": times}))


if __name__ == "__main__":
    train(json.loads(Path(sys.argv[1]).read_text()))
