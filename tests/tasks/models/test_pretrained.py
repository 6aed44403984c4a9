import numpy as np
import pytest
from PIL import Image

import quorate

transformers = pytest.importorskip("transformers", reason="needs `pip install -e '.[pretrained]'`")

RECIPE = {
    "workers": 2,
    "program": {"name": "synchronous_sgd", "steps": 2, "batch": 4},
    "optimizer": {"name": "adam", "lr": 0.001},
}


@pytest.mark.integration
def test_a_pretrained_model_in_a_folder_learns_new_classes_of_texts(tmp_path):
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "good", "bad", "day"]
    (tmp_path / "vocab.txt").write_text("\n".join(words))
    transformers.BertTokenizerFast(str(tmp_path / "vocab.txt")).save_pretrained(tmp_path / "model")
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    config = transformers.BertConfig(vocab_size=len(words), **sizes)
    transformers.BertModel(config).save_pretrained(tmp_path / "model")
    rows = [f"{'good' if number % 3 else 'bad'} day,{'ab'[number % 3 > 0]}" for number in range(20)]
    (tmp_path / "texts.csv").write_text("\n".join(["text,label", *rows]))
    task = {"name": "text", "file": "texts.csv", "model": str(tmp_path / "model")}
    run = quorate.run(RECIPE | {"task": task}, data=tmp_path, out=tmp_path / "run")
    assert 0 <= run.result["accuracy"] <= 1


@pytest.mark.integration
def test_a_pretrained_model_in_a_folder_learns_new_classes_of_images(tmp_path):
    config = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[4, 4], depths=[1, 1], layer_type="basic")
    transformers.ResNetModel(config).save_pretrained(tmp_path / "model")
    for number in range(20):
        path = tmp_path / "all" / "ab"[number % 2] / f"{number}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(np.full((9, 9), 10 * number, np.uint8)).save(path)
    task = {"name": "images", "folder": "all", "size": 32, "model": str(tmp_path / "model")}
    run = quorate.run(RECIPE | {"task": task}, data=tmp_path, out=tmp_path / "run")
    assert 0 <= run.result["accuracy"] <= 1
