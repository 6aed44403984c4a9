"""The settings and functions that the guides name exist."""

import re
from pathlib import Path

import pytest

from tests.docs.pages import list_written_pages

ROOT = Path(__file__).parents[2]
FROM_ELSEWHERE = {
    *("save_on_exception", "sync_ref_model", "on_step", "sync_batchnorm", "dispatch_batches", "secure_mode"),
    *("average_tokens_across_devices", "include_num_input_tokens_seen", "divide_by_initial_world_size"),
    *("gemma3_text", "gpt_neox", "hamming_loss", "checked_weight"),
    *("risk_365", "risk_730", "last_clients_METRIC", "clients_accuracy", "clients_loss"),
    "quorate_steps_per_second",
}
"""Names of other libraries, of made-up columns, and names that the code composes."""


@pytest.mark.integration
def test_names_with_underscores_occur_in_the_code_or_in_the_pages_examples():
    known = set(FROM_ELSEWHERE)
    for path in (*ROOT.glob("quorate/**/*.py"), *ROOT.glob("recipes/**/*.toml"), *ROOT.glob("examples/**/*.py")):
        known.update(re.findall(r"\b[a-z][a-z0-9]*_\w+", f"{path.stem} {path.read_text()}"))
    unknown = []
    for page in (ROOT / "README.md", *list_written_pages()):
        if page.stem in ("architectures", "methods"):  # which have tests of their own
            continue
        parts = page.read_text().split("```")
        examples = "".join(parts[1::2])
        names = re.findall(r"`([a-z][a-z0-9]*_\w+)(?:`| ?=)", "".join(parts[::2]))
        unknown += [(page.name, name) for name in names if name not in known and name not in examples]
    assert unknown == []
