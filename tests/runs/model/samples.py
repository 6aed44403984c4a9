"""Small tables and pretrained models, and short runs on them."""

import random

import polars as pl
import torch

import quorate

TABLE = {"name": "table", "file": "t.csv", "target": "sick"}


def write_bert(folder):
    import transformers

    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "good", "bad", "day", "a", "short"]
    transformers.BertTokenizerFast({word: place for place, word in enumerate(words)}).save_pretrained(folder)
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    torch.manual_seed(0)
    transformers.BertModel(transformers.BertConfig(vocab_size=10, initializer_range=0.5, **sizes)).save_pretrained(
        folder
    )
    return folder


def write_resnet(folder):
    import transformers

    config = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[4, 4], depths=[1, 1], layer_type="basic")
    torch.manual_seed(0)
    transformers.ResNetModel(config).save_pretrained(folder)
    settings = '{"image_processor_type": "ConvNextImageProcessor", "size": {"shortest_edge": 32}}'
    (folder / "preprocessor_config.json").write_text(settings)
    return folder


def write_table(folder):
    """Write `t.csv` with 120 patients, and return them."""
    rand = random.Random(0)
    ages = [rand.randint(30, 80) for _ in range(120)]
    frame = pl.DataFrame(
        {
            "age": ages,
            "dose": [f"{rand.randint(100, 900)} mg" for _ in ages],
            "ward": [rand.choice(["east", "west"]) for _ in ages],
            "sick": ["yes" if age + rand.gauss(0, 5) > 55 else "no" for age in ages],
        }
    )
    frame.write_csv(folder / "t.csv")
    return frame


def train(folder, out="run", task=TABLE, lr=0.03, **tables):
    recipe = {"workers": 1, "task": task, "program": {"name": "synchronous_sgd", "steps": 8, "batch": 16}}
    recipe |= {"optimizer": {"name": "adam", "lr": lr}, "self_check": {"enabled": False}}
    return quorate.run(recipe | tables, data=folder, out=folder / out)
