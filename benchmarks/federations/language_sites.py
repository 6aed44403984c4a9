"""Perplexity of a language model adapted at each site alone and in a federation.

Each site has some paragraphs of its own: of a comedy, a tragedy and a history of Shakespeare, or with `--texts mixed`,
of Shakespeare, of Python's manual, and of the descriptions of data sets in scikit-learn. All adapt one pretrained
model, with secure aggregation, so that the server can read sums only. Then they do so by DP-SGD, which protects each
paragraph, and so does each site by itself.

The model keeps only the tokens that occur in the texts, with which it is five times as fast on a CPU. Alone, a site
trains as long as all together, and without noise, the best of its epochs counts. Otherwise, the last round does.

`--quick` trains a model with random weights for a moment, which only shows that all works.

Reading: Three sites adapt a pretrained language model, each with paragraphs from one play of Shakespeare. They train
either alone or as a federation. The tables show the perplexity on each site's held-out paragraphs, and lower is better.

The rows with an epsilon use DP-SGD to protect each paragraph. With so few paragraphs, its noise costs more than the
federation gains.
"""

from __future__ import annotations

import argparse
import json
import math
import re
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

import quorate
from benchmarks.support.figures import data_folder, figure, run, skip
from quorate.runs import final_model

SITES = ("first", "second", "third")
PLAYS = ("asyoulikeit", "hamlet", "1kinghenryiv")
PRIVATE = {"r": 2, "alpha": 8, "a": "frozen"}  # the fewer parameters, the less noise
EPSILON = 8.0


def paragraphs(kind: str) -> list[list[str]]:
    """Return the paragraphs of each site, which are long enough to learn something from them."""
    folder = data_folder()
    if folder is None or not (folder / "shakespeare" / "works").is_dir():
        skip("needs the works of Shakespeare, in the folder that QUORATE_DATA names")
    assert folder is not None
    works = folder / "shakespeare" / "works"
    if kind == "plays":
        texts = [(works / f"{name}.txt").read_text().replace("\n\t", "\n") for name in PLAYS]
        found = [re.split(r"\n(?=[A-Z][A-Z ]+\t)", text) for text in texts]
    else:
        from pydoc_data.topics import topics

        from sklearn import datasets

        described = sorted((Path(datasets.__file__).parent / "descr").glob("*.rst"))
        texts = [(works / "sonnets.txt").read_text(), "\n\n".join(topics[name] for name in sorted(topics))]
        texts.append("\n\n".join(path.read_text() for path in described))
        found = [text.split("\n\n") for text in texts]
    return [[" ".join(each.split()) for each in of_site if len(each) > 60] for of_site in found]


def write(folder: Path, texts: list[list[str]], count: int) -> None:
    """Write as many paragraphs of each site for the training, and half as many for the test."""
    for name, found in zip(SITES, texts, strict=True):
        order = torch.randperm(len(found), generator=torch.Generator().manual_seed(0)).tolist()
        (folder / name).mkdir()
        for part, chosen in (("train", order[:count]), ("test", order[count : count + count // 2])):
            lines = [json.dumps({"text": found[place]}) for place in chosen]
            (folder / name / f"{part}.jsonl").write_text("\n".join(lines))


def recipe(model: str, length: int, rounds: int, lr: float, rank: int) -> dict[str, Any]:
    """Return the recipe of all sites together."""
    task = {"name": "language_model", "model": model, "length": length, "unit": "document", "lora": {"r": rank}}
    return {
        "workers": len(SITES),
        "task": task | files("*"),
        "partition": {"name": "natural"},
        "program": {"name": "federated", "rounds": rounds, "cohort": len(SITES), "batch": 8},
        "optimizer": {"name": "adam", "lr": lr},
        "privacy": {"secure_aggregation": True},
        "comparison": {"clients": 0},
    }


def files(site: str) -> dict[str, str]:
    """Return the texts of a site, or of all."""
    return {"file": f"{site}/train.jsonl", "test_file": f"{site}/test.jsonl"}


def together(tables: dict[str, Any], data: Path, out: Path) -> tuple[list[float], quorate.Run]:
    """Train with all sites, and return the perplexity of each one's texts, and the run."""
    done = quorate.run(tables, data=data, out=out)
    final = final_model.load(done.folder, data)
    test = final.task.test
    with torch.no_grad():
        surprise = final.module(test.x)
    assert test.key is not None
    own = (test.key == number for number in range(len(SITES)))
    return [final.task.metrics["perplexity"](surprise[here], test.y[here]) for here in own], done


def alone(tables: dict[str, Any], data: Path, out: Path) -> list[float]:
    """Train at each site by itself, for as many epochs, and return the least perplexity of its texts after any."""
    found, shared = [], tables["program"]
    for site in SITES:
        steps = math.ceil(len((data / site / "train.jsonl").read_text().splitlines()) / shared["batch"])
        own: dict[str, Any] = {"workers": 1, "task": tables["task"] | files(site)}
        own["program"] = {"name": "synchronous_sgd", "steps": steps * shared["rounds"], "batch": shared["batch"]}
        own |= {"optimizer": tables["optimizer"], "record": {"evaluate": steps, "metrics": steps}}
        lines = quorate.run(own, data=data, out=out / site).metrics
        found.append(min(line["perplexity"] for line in lines if "perplexity" in line))
    return found


def alone_and_private(tables: dict[str, Any], data: Path, out: Path) -> list[float]:
    """Train at each site by itself with differential privacy, and return the perplexity of its texts."""
    found = []
    for site in SITES:
        own = tables | {"workers": 1, "task": tables["task"] | files(site)}
        own["program"] = tables["program"] | {"cohort": 1}
        own["privacy"] = tables["privacy"] | {"secure_aggregation": False}  # there is nobody to hide from
        found.append(quorate.run(own, data=data, out=out / site).metrics[-1]["perplexity"])
    return found


def loads_in_peft(done: quorate.Run, data: Path, model: str) -> float:
    """Return the largest difference between the logits of `peft`, with the exported adapter, and those of our model."""
    import peft
    import transformers

    final = final_model.load(done.folder, data)
    where = final_model.to_pretrained(final, done.folder / "adapter")
    theirs = peft.PeftModel.from_pretrained(transformers.AutoModelForCausalLM.from_pretrained(model), where).eval()
    tokens, sees = torch.arange(1, 21).unsqueeze(0), torch.ones(1, 20, 20, dtype=torch.bool).tril()
    with torch.no_grad():
        ours: Any = final.module.logits(tokens, tokens - 1, sees)  # type: ignore[operator]
        return float((theirs(tokens).logits - ours).abs().max())


def private(tables: dict[str, Any], count: int) -> dict[str, Any]:
    """Return a recipe with DP-SGD, in which each of so many paragraphs of a site has the epsilon after all rounds."""
    from quorate.privacy.differential.accounting import Release, noise_for

    program = tables["program"] | {"batch": max(1, count // 4)}
    steps = program["rounds"] * math.ceil(count / program["batch"])
    noise = noise_for(EPSILON, Release(1.0, "poisson", program["batch"], count), steps, 1e-5)
    settings = {"example_clip_norm": 0.5, "example_noise_multiplier": round(noise + 0.005, 2)}
    task = tables["task"] | {"lora": PRIVATE}
    optimizer = tables["optimizer"] | {"lr": 4 * tables["optimizer"]["lr"]}  # for fewer steps, on larger batches
    return tables | {"task": task, "program": program, "optimizer": optimizer, "privacy": tables["privacy"] | settings}


def with_fewer_tokens(name: str, folder: Path, texts: list[list[str]]) -> list[list[str]]:
    """Write a pretrained model that knows only the tokens of some texts, and return these as numbers of tokens."""
    import transformers
    from tokenizers import Tokenizer, models, pre_tokenizers

    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    numbers = [[tokenizer(each)["input_ids"] for each in of_site] for of_site in texts]
    kept = sorted({number for of_site in numbers for each in of_site for number in each} | {tokenizer.eos_token_id})
    model = transformers.AutoModelForCausalLM.from_pretrained(name).float()
    for layer in {model.get_input_embeddings(), model.get_output_embeddings()}:
        layer.weight = torch.nn.Parameter(layer.weight[kept].detach().clone())
    model.config.vocab_size = len(kept)
    model.config.bos_token_id = model.config.eos_token_id = kept.index(tokenizer.eos_token_id)
    model.generation_config = transformers.GenerationConfig()
    model.tie_weights()
    model.save_pretrained(folder)
    words = Tokenizer(models.WordLevel({str(each): place for place, each in enumerate(kept)}, str(kept[0])))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    end = str(tokenizer.eos_token_id)
    transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token=end).save_pretrained(folder)
    return [[" ".join(map(str, each)) for each in of_site] for of_site in numbers]


def small_model(folder: Path) -> None:
    """Write a model with random weights that knows single characters."""
    import transformers
    from tokenizers import Tokenizer, models, pre_tokenizers

    letters = ["<end>", "<unknown>", *(chr(each) for each in range(32, 127))]
    tokenizer = Tokenizer(models.WordLevel({each: number for number, each in enumerate(letters)}, "<unknown>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Split("", "isolated")
    names = {"eos_token": "<end>", "unk_token": "<unknown>"}
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, **names).save_pretrained(folder)
    sizes = {"vocab_size": len(letters), "n_positions": 64, "n_embd": 32, "n_layer": 2, "n_head": 2}
    config = transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)


def main() -> None:
    """Compare sites alone, together, and together with differential privacy."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="a small model with random weights")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a causal model of `transformers`")
    parser.add_argument("--texts", choices=("plays", "mixed"), default="plays")
    parser.add_argument("--paragraphs", type=int, default=200, help="of each site, for the training")
    parser.add_argument("--length", type=int, default=64, help="tokens of a paragraph")
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--rank", type=int, default=8, help="of the adapters")
    parser.add_argument("--rate", type=float, default=2e-3, help="learning rate of Adam")
    parser.add_argument("--without-noise", action="store_true", help="leave out differential privacy")
    chosen = parser.parse_args()
    try:
        import peft  # noqa: F401
        import transformers  # noqa: F401
    except ImportError:
        skip("needs `pip install -e '.[pretrained]'`")
    texts = paragraphs(chosen.texts)
    with TemporaryDirectory() as name:
        data = Path(name)
        if chosen.quick:
            chosen.paragraphs, chosen.rounds = 16, 2
            small_model(data / "model")
        else:
            texts = with_fewer_tokens(chosen.model, data / "model", texts)
        write(data, texts, chosen.paragraphs)
        tables = recipe(str(data / "model"), chosen.length, chosen.rounds, chosen.rate, chosen.rank)
        shown = "random weights" if chosen.quick else chosen.model
        table = f"{shown}, {chosen.paragraphs} paragraphs at each of three sites ({chosen.texts})"

        def record(row: str, found: list[float], least: list[float] | None) -> None:
            for place, site in enumerate(SITES):
                target = None if least is None or chosen.quick else least[place]
                same = {"table": table, "row": row, "column": f"{site} site's perplexity"}
                figure(f"{site} site, {row}", round(found[place], 2), target, at_least=least is None, **same)

        single = alone(tables, data, data / "alone")
        record("each site alone", single, None)
        joint, done = together(tables, data, data / "federated")
        record("federated", joint, single)
        sent = done.result["bytes"] / chosen.rounds / len(SITES) / 1e6
        figure("MB a round and site", round(sent, 3), 1.0, at_least=False, unit="MB")
        figure("difference of logits in peft", loads_in_peft(done, data, str(data / "model")), 1e-3, at_least=False)
        if chosen.without_noise:
            return
        protected, of = private(tables, chosen.paragraphs), f"epsilon {EPSILON:g} for a paragraph"
        single = alone_and_private(protected, data, data / "alone_and_private")
        record(f"each site alone, {of}", single, None)
        joint, _ = together(protected, data, data / "private")
        record(f"federated, {of}", joint, single)


if __name__ == "__main__":
    run(main)
