"""Writes this folder with version 0.3 on PYTHONPATH: a run of a ViT in bfloat16 on 16-bit images, and its outputs."""

import json
import shutil
from pathlib import Path

import numpy as np
import torch
import transformers
from PIL import Image

import quorate
from quorate.runs import final_model

torch.manual_seed(0)
sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
config = transformers.ViTConfig(image_size=8, patch_size=4, initializer_range=0.3, **sizes)
transformers.ViTForImageClassification(config).bfloat16().save_pretrained("base")
transformers.ViTImageProcessorPil(size={"height": 8, "width": 8}).save_pretrained("base")
for number, pixels in enumerate(np.random.default_rng(0).integers(0, 40000, (4, 9, 12), dtype=np.uint16)):
    Path("all", "ab"[number % 2]).mkdir(parents=True, exist_ok=True)
    Image.fromarray(pixels).save(f"all/{'ab'[number % 2]}/{number}.png")
recipe = {
    "workers": 1,
    "task": {"name": "images", "folder": "all", "test_folder": "all", "size": 8, "model": "base"},
    "program": {"name": "synchronous_sgd", "steps": 2, "batch": 2},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "diagnosis": {"trials": 0.0},
}
quorate.run(recipe, data=".", out="run")
final = final_model.load(Path("run"))
x = final.task.test.x
found = {"inputs": x[:, 0, 0].tolist(), "outputs": final_model.outputs(final, x).tolist()}
Path("expected.json").write_text(json.dumps(found))
for path in Path("run").iterdir():
    if path.name not in ("run.json", "recipe.toml", "parameters.safetensors"):
        shutil.rmtree(path) if path.is_dir() else path.unlink()
facts = Path("run/run.json")
facts.write_text(facts.read_text().replace(str(Path.cwd()), "."))
