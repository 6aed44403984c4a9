"""A run of version 0.3 keeps its inputs and its dtype: 8 bits, ImageNet's mean and deviation, and bfloat16."""

import json
from pathlib import Path

import pytest
import torch

from quorate.core.errors import QuorateWarning
from quorate.runs import final_model


@pytest.mark.integration
def test_a_run_on_images_predicts_as_it_did(monkeypatch):
    pytest.importorskip("transformers", reason="needs `pip install -e '.[pretrained]'`")
    monkeypatch.chdir(Path(__file__).with_name("images_v0_3"))
    expected = json.loads(Path("expected.json").read_text())
    with pytest.warns(QuorateWarning, match="no digest of its base model"):
        final = final_model.load(Path("run"))
    torch.testing.assert_close(final.task.test.x[:, 0, 0], torch.tensor(expected["inputs"]))
    outputs = final_model.outputs(final, final.task.test.x)
    # Processors round differently in bfloat16.
    torch.testing.assert_close(outputs, torch.tensor(expected["outputs"]).bfloat16(), atol=0.03, rtol=0)
