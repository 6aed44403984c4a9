"""Models and their exports take every size that the training took."""

import onnxruntime
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import quorate
from quorate.core.errors import DataError, QuorateWarning
from tests.runs.model.samples import train

SCRIPT = """
import torch
from torch import nn
from torch.utils.data import DataLoader
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.out, self.layer = nn.Embedding(20, 8), nn.Linear(8, 2), {layer}
    def forward(self, tokens):
        x = self.embedding(tokens)
        return self.out({pooled})
def pad(rows):
    return nn.utils.rnn.pad_sequence([x for x, _ in rows], batch_first=True), torch.tensor([y for _, y in rows])
train_data = test_data = DataLoader([(torch.arange({length}), i % 2) for i in range(40)], collate_fn=pad)
"""
MODELS = {
    "sum": ("None", "x.sum(1)"),
    "lstm": ("nn.LSTM(8, 8, batch_first=True)", "self.layer(x)[0][:, -1]"),
    "attention": ("nn.TransformerEncoderLayer(8, 2, 8, batch_first=True)", "self.layer(x).mean(1)"),
    "loop": ("None", "sum(x[:, i] for i in range(x.shape[1]))"),
}


def train_script(folder, model="sum", length="1 + i // 4"):
    layer, pooled = MODELS[model]
    (folder / "s.py").write_text(SCRIPT.format(layer=layer, pooled=pooled, length=length))
    return train(folder, task={"name": "script", "file": str(folder / "s.py"), "model": "Net"})


def load_export(path, standalone):
    if path.suffix == ".onnx":
        session = onnxruntime.InferenceSession(path)
        return lambda x: torch.from_numpy(session.run(None, {"tokens": x.numpy()})[-1])
    module = torch.export.load(path).module()
    return (lambda x: module({"tokens": x})["output"]) if standalone else module


def test_predict_takes_every_length(tmp_path):
    run = train_script(tmp_path)
    for length in (1, 10):
        x = torch.arange(length)[None]
        assert run.predict(x)["prediction"] == run.model(x).argmax(1).tolist()
    with pytest.raises(DataError, match="this model takes"):
        run.predict(torch.arange(3))


def test_length_that_no_compared_sample_has_gets_a_warning(tmp_path):
    run = train_script(tmp_path, length="4")
    with pytest.warns(QuorateWarning, match="another shape"):
        run.predict(torch.arange(5)[None])


@pytest.mark.integration
@pytest.mark.parametrize("name", ["m.onnx", "m.pt2"])
@pytest.mark.parametrize(("model", "standalone"), [("sum", True), ("lstm", False), ("attention", False)])
def test_exports_take_every_length(tmp_path, capsys, name, model, standalone):
    run = train_script(tmp_path, model)
    exported = load_export(run.export(tmp_path / name, standalone=standalone), standalone)
    for length in range(1, 11):
        x = torch.arange(3 * length).reshape(3, length) % 20
        torch.testing.assert_close(exported(x), run.model(x), atol=1e-4, rtol=1e-4)
    assert "may not take" not in "".join(capsys.readouterr())


@pytest.mark.integration
def test_export_warns_if_a_loop_fixes_the_length(tmp_path, capsys):
    train_script(tmp_path, "loop").export(tmp_path / "m.pt2")
    assert "may not take samples of shape" in "".join(capsys.readouterr())


def test_tagger_predicts_a_class_for_each_token_at_every_length(tmp_path):
    def pad(rows):
        x = nn.utils.rnn.pad_sequence(rows, batch_first=True)
        return x, x % 5

    def loss(output, y):
        return nn.functional.cross_entropy(output.flatten(0, 1), y.flatten())

    data = DataLoader([torch.arange(2 + row) for row in range(8)], collate_fn=pad)
    task = quorate.Task(lambda: nn.Embedding(20, 5), loss, data, data)
    run = quorate.simulate(task, workers=1, steps=1, batch=2, out=tmp_path / "run")
    for length in (2, 5, 9):
        x = torch.arange(length)[None]
        assert [each for (each,) in run.predict(x).values()] == run.model(x)[0].argmax(1).tolist()


@pytest.mark.integration
def test_export_takes_images_of_all_sizes(tmp_path):
    model = nn.Sequential(nn.Conv2d(3, 2, 3), nn.MaxPool2d(2), nn.AdaptiveAvgPool2d(1), nn.Flatten())
    data = [(torch.rand(3, 8 + row, 20 - row), row % 2) for row in range(8)]
    run = quorate.simulate(model, data, data, workers=1, steps=1, batch=1, out=tmp_path / "run")
    exported = load_export(run.export(tmp_path / "m.pt2"), standalone=False)
    for x, _ in data:
        torch.testing.assert_close(exported(x[None]), run.model(x[None]))
