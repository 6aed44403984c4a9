"""Kernels are compiled without a GPU, to find on any machine what the interpreter accepts but a GPU does not."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

pytest.importorskip("triton", reason="kernels need triton: pip install -e '.[triton]'")

KERNELS = {
    *(f"above.{name}" for name in ("_find", "_fetch", "_reread")),
    *(f"{name}.{each}" for name in ("int8", "packed", "signs") for each in ("_encode", "_decode")),
    *(f"changes.{name}" for name in ("_encode_uniform", "_encode_signs", "_merge")),
    "blocks._largest",
    "sums._reduce",
    "take._take",
}
SCATTERED = {"above._fetch", "take._take", *(each for each in KERNELS if each.startswith("changes"))}
"""Those that read single entries; a bucket of a change may begin at any one."""


@pytest.fixture(scope="module")
def launches(tmp_path_factory):
    """The compiler's result for every launch, for compute capability 8.0, and with `QUORATE_ALL_CASES=1` also 9.0."""
    plain = {name: value for name, value in os.environ.items() if not name.startswith("TRITON_")}
    cache = tmp_path_factory.mktemp("triton")
    done = subprocess.run(
        [sys.executable, "-m", "tests.exchange.encoding.kernels.compiling"],
        env={**plain, "TRITON_CACHE_DIR": str(cache)},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    return [json.loads(line) for line in done.stdout.splitlines()]


@pytest.mark.slow
def test_every_kernel_compiles(launches):
    assert {each["kernel"] for each in launches} == KERNELS
    assert all(each["bytes"] > 1000 for each in launches)


@pytest.mark.integration
def test_passes_over_updates_move_16_bytes_at_a_time_whatever_their_length(launches):
    assert [each for each in launches if each["kernel"] not in SCATTERED and not each["wide"]] == []


@pytest.mark.integration
def test_quantisers_round_products_before_they_add_them(launches):
    exact = [each for each in launches if each["kernel"].startswith(("int8", "packed", "signs"))]
    assert exact
    assert not any(each["fusion_allowed"] or each["fused"] for each in exact)
