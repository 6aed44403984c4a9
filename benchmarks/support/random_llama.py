"""A Llama with random weights in bfloat16, written shard by shard."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file

TEXT = "the quick brown fox jumps over the lazy dog. "
_SHARD = 1 << 27  # parameters, after which a file is written


def write_llama(folder: Path, **sizes: Any) -> int:
    """Write a model and a tokenizer of single characters, and return the number of parameters.

    Args:
        sizes: Arguments of `transformers.LlamaConfig`.
    """
    import transformers
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers

    letters = ["<end>", "<unknown>", *map(chr, range(32, 127))]
    tokenizer = Tokenizer(models.WordLevel({each: number for number, each in enumerate(letters)}, "<unknown>"))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.Split("", "isolated"), decoders.Fuse()
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<end>").save_pretrained(folder)
    config = transformers.LlamaConfig(bos_token_id=0, eos_token_id=0, dtype="bfloat16", **sizes)
    config.save_pretrained(folder)
    with torch.device("meta"):
        shapes = {name: each.shape for name, each in transformers.LlamaForCausalLM(config).named_parameters()}
    # Each matrix repeats these numbers from another offset, which is much faster than drawing all.
    numbers = (0.02 * torch.randn(1_000_003, generator=torch.Generator().manual_seed(0))).bfloat16()
    files, shard = dict[str, str](), dict[str, torch.Tensor]()
    for place, (name, shape) in enumerate(shapes.items()):
        values = numbers.roll(997 * place).repeat(shape.numel() // len(numbers) + 1)[: shape.numel()]
        shard[name] = values.view(shape) if len(shape) > 1 else torch.ones(shape, dtype=torch.bfloat16)
        if sum(each.numel() for each in shard.values()) >= _SHARD or place == len(shapes) - 1:
            file = f"model-{place:05}.safetensors"
            save_file(shard, folder / file, {"format": "pt"})
            files, shard = files | dict.fromkeys(shard, file), {}
    (folder / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": files}))
    return sum(each.numel() for each in shapes.values())
