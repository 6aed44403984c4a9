"""Tiny pretrained models with random weights, whose tokens keep markers apart."""

import io
from contextlib import redirect_stderr

from tests.sites.site.properties.formats import MARKERS


def provide(folder):
    """Write the model that a folder's name stands for, unless it is there."""
    if folder.exists():
        return
    import transformers
    from tokenizers import Tokenizer, models, pre_tokenizers

    def save_tokenizer(tokens, splitter):
        tokenizer = Tokenizer(models.WordLevel({each: number for number, each in enumerate(tokens)}, "<unknown>"))
        tokenizer.pre_tokenizer = splitter
        special = {"eos_token": "<end>", "pad_token": "<end>", "unk_token": "<unknown>"}
        transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, **special).save_pretrained(folder)

    if folder.name == "gpt2":  # the number of a letter's token is its code
        save_tokenizer(["<end>", "<unknown>", *map(chr, range(2, 128))], pre_tokenizers.Split("", "isolated"))
        sizes = {"n_positions": 32, "n_embd": 4, "n_layer": 1, "n_head": 1, "bos_token_id": 0, "eos_token_id": 0}
        model = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=128, **sizes))
    elif folder.name == "bert":
        words = ["<end>", "<unknown>", "good", "bad", "day", *(f"w{each}" for each in range(MARKERS))]
        save_tokenizer(words, pre_tokenizers.Whitespace())
        sizes = {"hidden_size": 4, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 4}
        model = transformers.BertModel(transformers.BertConfig(vocab_size=len(words), **sizes))
    else:
        sizes = {"embedding_size": 4, "hidden_sizes": [4], "depths": [1], "layer_type": "basic"}
        model = transformers.ResNetModel(transformers.ResNetConfig(**sizes))
    with redirect_stderr(io.StringIO()):  # a progress bar
        model.save_pretrained(folder)
