"""A case of `test_tensor_rates.py`."""

from __future__ import annotations

from tests.gpu.machine import IS_REAL, join_nccl, use_kernels
from tests.integrations.launch import run_cases
from tests.loops.tensor_rates import decay, train


def case_workers_have_the_rates_of_rank_zero_without_a_wait(folder):
    rank = join_nccl()
    if IS_REAL:  # only the emulation counts
        return
    for scatter, first_rate in ((False, 1.0), (False, 1.0 + rank), (True, 1.0 + rank)):
        with use_kernels():
            rates, waits = train(
                "scheduler", first_rate=first_rate, codec="int4", scatter=scatter, accept=["different rates"]
            )
        assert not waits, waits
        lag = 0 if first_rate == 1 else 2
        assert all(decay(step) <= rate <= decay(step - lag) for step, rate in rates.items()), rates


if __name__ == "__main__":
    run_cases(globals(), ignored="all 2 processes have computed the same")
