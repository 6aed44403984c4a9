"""Tiny models of `transformers` with random weights, in a folder."""

import pytest
import torch

import quorate


def tiny(folder, kind="gpt2"):
    """Write a model that knows single characters, and return its folder; skip the test without the packages."""
    transformers = pytest.importorskip("transformers", reason="needs `pip install -e '.[pretrained]'`")
    pytest.importorskip("peft", reason="needs `pip install -e '.[pretrained]'`")
    from tokenizers import Tokenizer, models, pre_tokenizers

    letters = ["<end>", "<unknown>", *(chr(each) for each in range(32, 127)), "\n"]
    tokenizer = Tokenizer(models.WordLevel({each: number for number, each in enumerate(letters)}, "<unknown>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Split("", "isolated")
    wrapped = transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<end>", unk_token="<unknown>")
    wrapped.save_pretrained(folder)
    if kind == "gpt2":
        config = transformers.GPT2Config(vocab_size=len(letters), n_positions=64, n_embd=16, n_layer=2, n_head=2)
    else:
        sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
        config = transformers.LlamaConfig(vocab_size=len(letters), max_position_embeddings=64, **sizes)
    config.bos_token_id = config.eos_token_id = 0
    with torch.random.fork_rng():  # the same weights, whichever test ran before
        torch.manual_seed(0)
        transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    return folder


def trained(folder, layers=1):
    """Return the folder of a run that has trained a very small model for a moment."""
    (folder / "a.txt").write_text("abcdefgh" * 40)
    recipe = {
        "workers": 1,
        "task": {"name": "language_model", "file": "a.txt", "length": 32, "layers": layers, "width": 16, "heads": 2},
        "program": {"name": "synchronous_sgd", "steps": 2, "batch": 4},
        "optimizer": {"name": "adam", "lr": 0.01},
    }
    return quorate.run(recipe, data=folder, out=folder / "run").folder
