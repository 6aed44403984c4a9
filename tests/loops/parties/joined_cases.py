"""Cases of `test_joined_batches.py`, on three ranks."""

from __future__ import annotations

import torch.distributed as dist

from tests.integrations.launch import run_cases
from tests.loops.parties.joined import CASES, EXACT, Case, measure_error, train_joined, train_party


def case_a_process_group_has_the_gradient_of_the_joined_batch(_):
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    cases = CASES | {"scaled micro-batches of texts": Case("texts", micro_batches=2, is_scaled=True)}
    for name, case in cases.items():
        for program in ("auto", "synchronous_sgd"):
            error = measure_error(train_party(case, dist.get_rank(), program), train_joined(case))
            if not dist.get_rank():
                print(f"process group, {program}, {name}: relative error {error:.1e}")
            assert error < EXACT


if __name__ == "__main__":
    run_cases(globals())
