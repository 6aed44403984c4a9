"""Causal architectures against `transformers`: a dozen kinds, or all with `QUORATE_ALL_CASES=1`."""

import os

import pytest

pytest.importorskip("transformers", reason="needs `pip install -e '.[pretrained]'`")
pytest.importorskip("peft", reason="needs `pip install -e '.[pretrained]'`")

from tests.conformance.architectures.table import judge
from tests.conformance.architectures.tiny import list_architectures

pytestmark = pytest.mark.integration

EXPECTED = {
    "gpt2": "packed",  # learnt positions
    "mistral": "packed",  # a sliding window
    "gemma3_text": "packed",  # windows in some layers
    "gemma2": "packed",  # soft capping
    "granite": "packed",  # scaled logits
    "mixtral": "packed",  # experts
    "bloom": "plain",  # ALiBi
    "lfm2": "plain",  # convolutions
    "mamba": "plain",  # recurrent
    "doge": "plain",  # top-k attention
    "bart": "plain",  # the decoder of an encoder-decoder
    "cpmant": "not causal",
}
DIVISIBLE = ("gpt2", "mistral", "gemma3_text", "granite", "mixtral")


@pytest.mark.slow
@pytest.mark.parametrize("kind", EXPECTED)
def test_an_architecture_takes_its_path_and_equals_transformers(kind, tmp_path):
    found = judge(kind, tmp_path)
    assert found["verdict"] == EXPECTED[kind], found
    if found["verdict"] != "not causal":
        assert found["as_generate"]
        assert found["has_cache"]
        assert found["is_divisible"] or kind not in DIVISIBLE


if os.environ.get("QUORATE_ALL_CASES") == "1":

    @pytest.mark.timeout(7200)
    def test_no_architecture_is_silently_wrong(tmp_path):
        verdicts = [judge(kind, tmp_path / kind)["verdict"] for kind in list_architectures()]
        assert verdicts.count("packed") >= 60
