"""Models and their exports take every size that the training took."""

import onnxruntime
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import quorate
from quorate.core.errors import DataError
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


@pytest.mark.integration
def test_predict_takes_every_length(tmp_path):
    run = train_script(tmp_path)
    for length in (1, 10):
        x = torch.arange(length)[None]
        assert run.predict(x)["prediction"] == run.model(x).argmax(1).tolist()
    with pytest.raises(DataError, match="this model takes"):
        run.predict(torch.arange(3))


@pytest.mark.integration
def test_length_that_no_compared_sample_has_is_refused_unless_accepted(tmp_path):
    run = train_script(tmp_path, length="4")
    x = torch.arange(5)[None]
    with pytest.raises(DataError, match="another shape"):
        run.predict(x)
    assert quorate.load(run.folder, accept=["shape"]).predict(x)["prediction"] == run.model(x).argmax(1).tolist()


@pytest.mark.slow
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


@pytest.mark.integration
def test_a_loop_keeps_the_only_known_length_and_warns(tmp_path, capsys):
    run = train_script(tmp_path, "loop", length="4")
    x = torch.arange(8).reshape(2, 4)
    torch.testing.assert_close(load_export(run.export(tmp_path / "m.pt2"), False)(x), run.model(x))
    assert "as the model does" in "".join(capsys.readouterr())


class Branching(nn.Linear):
    def forward(self, tokens):
        return super().forward(tokens.mean(1) if tokens.shape[1] > 3 else tokens.sum(1))


@pytest.mark.slow
def test_an_onnx_file_refuses_the_sizes_of_a_branch_that_it_lacks(tmp_path):
    rows = [(torch.rand(4, 3), row % 2) for row in range(8)]
    data = DataLoader(rows, collate_fn=lambda batch: torch.utils.data.default_collate(batch))
    run = quorate.simulate(Branching(3, 2), data, data, workers=1, steps=1, batch=1, out=tmp_path / "run")
    exported = load_export(run.export(tmp_path / "m.onnx"), False)
    x = torch.rand(2, 4, 3)
    torch.testing.assert_close(exported(x), run.model(x))
    with pytest.raises(Exception, match="invalid dimensions"):
        exported(x[:, :2])


def train_on_one_size(folder, pooled):
    model = nn.Sequential(nn.Conv2d(3, 2, 3), nn.AdaptiveAvgPool2d(pooled), nn.Flatten())
    rows = [(torch.rand(3, 8, 8), row % 2) for row in range(8)]
    data = DataLoader(rows, collate_fn=lambda batch: torch.utils.data.default_collate(batch))
    return quorate.simulate(model, data, data, workers=1, steps=1, batch=1, out=folder / "run")


@pytest.mark.integration
def test_export_takes_an_image_size_that_no_compared_sample_has(tmp_path):
    run = train_on_one_size(tmp_path, 1)
    x = torch.rand(1, 3, 13, 21)
    torch.testing.assert_close(load_export(run.export(tmp_path / "m.pt2"), False)(x), run.model(x))


@pytest.mark.slow
def test_a_layer_that_onnx_has_for_one_size_is_exported_with_a_warning(tmp_path, capsys):
    run = train_on_one_size(tmp_path, 3)
    x = torch.rand(3, 3, 8, 8)
    session = onnxruntime.InferenceSession(run.export(tmp_path / "m.onnx"))
    assert session.get_inputs()[0].shape[1:] == [3, 8, 8]
    (found,) = session.run(None, {"input": x.numpy()})
    torch.testing.assert_close(torch.from_numpy(found), run.model(x))
    assert "may not take" in "".join(capsys.readouterr())


@pytest.mark.slow
def test_a_language_model_returns_losses_for_every_length(tmp_path):
    (tmp_path / "t.txt").write_text("".join(f"this is line {row}\n\n" for row in range(200)))
    task = {"name": "language_model", "file": "t.txt", "length": 16, "layers": 1, "width": 8, "heads": 2}
    run = train(tmp_path, task=task)
    program = torch.export.load(run.export(tmp_path / "m.pt2"))
    for length in (3, 9, 17):
        x = torch.arange(length, dtype=program.example_inputs[0][0].dtype)[None]
        torch.testing.assert_close(program.module()(x), run.model(x))


@pytest.mark.integration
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


@pytest.mark.slow
def test_export_takes_images_of_all_sizes(tmp_path):
    model = nn.Sequential(nn.Conv2d(3, 2, 3), nn.MaxPool2d(2), nn.AdaptiveAvgPool2d(1), nn.Flatten())
    data = [(torch.rand(3, 8 + row, 20 - row), row % 2) for row in range(8)]
    run = quorate.simulate(model, data, data, workers=1, steps=1, batch=1, out=tmp_path / "run")
    exported = load_export(run.export(tmp_path / "m.pt2"), standalone=False)
    for x, _ in data:
        torch.testing.assert_close(exported(x[None]), run.model(x[None]))
