"""Fine-tunes a text classifier with transformers' `Trainer`: the peer of `benchmarks.large_models.text_classifier`.

It imports nothing of Quorate. Its one argument is a JSON object with the settings.
"""

from __future__ import annotations

import csv
import json
import sys
from pathlib import Path
from typing import Any

import transformers


def read_rows(name: str, tokenizer: Any, classes: list[str]) -> list[dict[str, Any]]:
    """Return the tokenized rows of a table, without padding."""
    with Path(name).open(encoding="utf-8", newline="") as file:
        rows = list(csv.DictReader(file))
    tokens = tokenizer([row["text"] for row in rows], truncation=True, max_length=256).input_ids
    return [{"input_ids": ids, "label": classes.index(row["category"])} for ids, row in zip(tokens, rows, strict=True)]


def train(plan: dict[str, Any]) -> None:
    """Train, evaluate once, and print the accuracy; `Trainer` saves a checkpoint after its last step."""
    transformers.set_seed(plan["seed"])
    tokenizer = transformers.AutoTokenizer.from_pretrained(plan["model"])
    changes = {} if plan["dropout"] else {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    model = transformers.AutoModelForSequenceClassification.from_pretrained(
        plan["model"], num_labels=len(plan["classes"]), **changes
    )
    arguments = transformers.TrainingArguments(
        "out",
        num_train_epochs=plan["epochs"],
        per_device_train_batch_size=plan["batch"],
        per_device_eval_batch_size=plan["batch"],
        learning_rate=plan["lr"],
        lr_scheduler_type="constant",
        seed=plan["seed"],
        use_cpu=True,
    )
    trainer = transformers.Trainer(
        model,
        arguments,
        data_collator=transformers.DataCollatorWithPadding(tokenizer),
        train_dataset=read_rows("train.csv", tokenizer, plan["classes"]),
        eval_dataset=read_rows("test.csv", tokenizer, plan["classes"]),
        compute_metrics=measure_accuracy,
    )
    trainer.train()
    print(json.dumps({"accuracy": trainer.evaluate()["eval_accuracy"]}))


def measure_accuracy(found: Any) -> dict[str, float]:
    """Return the share of correct predictions."""
    return {"accuracy": float((found.predictions.argmax(axis=1) == found.label_ids).mean())}


if __name__ == "__main__":
    train(json.loads(sys.argv[1]))
