"""Peak memory to tokenise 100 MB of text for a language model.

Generated words, with some accents and emoji, as one text, as paragraphs with a separator, and as JSON lines. Each is
read, tokenized and packed in a process of its own, which also computes the baseline of token frequencies and the digest
of the data. The tokens are the bytes of `gpt`, or those of GPT-2.

Takes about ten minutes; `--quick` prepares 2 MB, with bytes only.

Reading: A process reads, tokenises and packs 100 MB of generated text, in the form that the row names. The table shows
the peak memory of the whole process, which includes PyTorch and `transformers`.
"""

from __future__ import annotations

import argparse
import json
import random
import resource
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.support.figures import figure
from benchmarks.support.figures import run as run_benchmark
from benchmarks.support.paths import python_command

FORMS = {"one text": ("a.txt", ""), "paragraphs": ("a.txt", "\n\n"), "JSON lines": ("a.jsonl", "")}
MODELS = {"one token per byte": "gpt", "GPT-2's tokeniser": "openai-community/gpt2"}
TARGET = 1000  # MB


def write_corpus(folder: Path, size: int) -> None:
    """Write so many bytes of paragraphs as a text file, and the same ones as JSON lines."""
    draw = random.Random(0)
    words = ["".join(draw.choices("etaoinshrdlu", k=draw.randint(1, 7))) for _ in range(5000)] + ["café", "🙂"]
    with (folder / "a.txt").open("wb") as text, (folder / "a.jsonl").open("wb") as lines:
        while text.tell() < size:
            paragraph = " ".join(draw.choices(words, k=draw.randint(10, 150))) + "."
            text.write(f"{paragraph}\n\n".encode())
            lines.write(f"{json.dumps({'text': paragraph})}\n".encode())


def prepare(folder: str, form: str, model: str) -> None:
    """Load the task, and print the peak memory in MB."""
    from quorate.tasks.language_model import language_model

    file, separator = FORMS[form]
    task = language_model(file=file, data=Path(folder), separator=separator, model=model)
    assert task.guess is not None
    task.guess(next(task.test.batches(256))[0])
    task.train.digest()
    print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024) / 1e6)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--prepare", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.prepare:
        prepare(*options.prepare)
        return
    with tempfile.TemporaryDirectory() as folder:
        write_corpus(Path(folder), 2_000_000 if options.quick else 100_000_000)
        for tokens in ["one token per byte"] if options.quick else MODELS:
            for form in FORMS:
                command = [*python_command(__file__), "--prepare", folder, form, MODELS[tokens]]
                peak = float(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout.split()[0])
                place = {"table": "100 MB of text", "row": form, "column": tokens, "text": f"{peak:.0f} MB"}
                figure(f"peak memory in MB, {form}, {tokens}", peak, TARGET, at_least=False, **place)


if __name__ == "__main__":
    run_benchmark(main)
