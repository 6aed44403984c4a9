from pathlib import Path

import pytest
import torch
from torch import nn

from quorate.core.errors import RunError
from quorate.runs.final_model import Final
from quorate.serving.endpoint.service import Service
from quorate.serving.tiers.batching import BatchSettings
from quorate.tasks import Task, own_loss


def test_a_model_with_several_inputs_is_refused():
    samples = [{"input_ids": torch.ones(2), "attention_mask": torch.ones(2), "labels": 0}] * 2
    final = Final(nn.Identity(), Task(nn.Identity, own_loss, samples, samples), Path("run"), None)
    with pytest.raises(RunError, match="takes several inputs") as error:
        Service(final, lambda x: None, BatchSettings())
    assert 'quorate.load("run").model' in str(error.value.hint)
