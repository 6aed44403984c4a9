"""Two workers fine-tune GPT-2 on Shakespeare with `federation=`, on the CPU.

Reading: They run `"auto"` with AdamW on batches of 128 tokens. Losses are those of held-out text, and the one machine
is a plain PyTorch loop with as many steps.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch

import quorate
from benchmarks.federations.host_costs import measure, read_memory
from benchmarks.support.figures import data_folder, figure, run, skip
from benchmarks.support.second_machine_jobs import TEXT

NAME = "openai-community/gpt2"
_LENGTH = 128


def train(job: dict[str, Any]) -> dict[str, float]:
    """Return the losses before and after; without an invitation, this process trains alone."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    text = Path(job["text"]).read_text()[:200_000]
    tokens = torch.tensor(AutoTokenizer.from_pretrained(NAME)(text, verbose=False).input_ids)
    rows = tokens[: len(tokens) // _LENGTH * _LENGTH].view(-1, 1, _LENGTH)
    held_out = rows[-8:, 0]
    model = AutoModelForCausalLM.from_pretrained(NAME)
    optimizer = torch.optim.AdamW(model.parameters(), 3e-5, fused=True)

    @torch.no_grad()
    def validate() -> float:
        return float(model.eval()(held_out, labels=held_out).loss)

    before = validate()
    model.train()
    torch.manual_seed(0)
    settings = {"federation": job.get("invitation"), "workers": job["workers"], "steps": job["steps"]}
    with quorate.distributed(model, optimizer, "auto", **settings) if "invitation" in job else nullcontext():
        for _ in range(job["steps"]):
            batch = rows[torch.randint(len(rows) - len(held_out), ())]
            optimizer.zero_grad()
            model(batch, labels=batch).loss.backward()
            optimizer.step()
    return {"before": before, "after": validate(), "memory": read_memory("VmHWM")}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="2 steps, where there are 20")
    parser.add_argument("--worker", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        print(json.dumps(train(options.worker)))
        return
    data = data_folder()
    if data is None or not (data / TEXT).exists():
        skip(f"needs {TEXT} in the folder that QUORATE_DATA names")
        return
    job = {"text": str(data / TEXT), "workers": 2, "steps": 2 if options.quick else 20}
    alone = train(job)
    with tempfile.TemporaryDirectory() as folder:
        together = measure(__file__, job, Path(folder))
    losses = {"pretrained": alone["before"], "one machine": alone["after"], "two workers": together["after"]}
    for row, loss in losses.items():
        figure(f"{row}: loss", loss, table=f"after {job['steps']} steps", row=row, column="loss")


if __name__ == "__main__":
    run(main)
