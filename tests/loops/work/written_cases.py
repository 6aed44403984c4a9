"""Scripts that are written from parts, in a process group of any size, against the same scripts in one process."""

from __future__ import annotations

import io
import os
from collections import Counter
from contextlib import redirect_stderr
from functools import partial

import torch.distributed as dist

import quorate
from quorate.core.errors import QuorateError
from tests.integrations.launch import run_cases
from tests.loops.transports import gather, join
from tests.loops.work.drawn_cases import name_case
from tests.loops.work.written_scripts import Parts, keeps_speed_up, require_one_machines_results, run_script


def case_each_script_gets_one_machines_weights_counters_and_means_or_is_refused(folder):
    join()
    workers = dist.get_world_size()
    seeds = range(*map(int, os.environ["SEEDS"].split()))
    refused = 0
    slower = Counter()
    for seed in seeds:
        parts = Parts.draw(seed)
        with name_case(f"seed {seed}: {parts}"), redirect_stderr(io.StringIO()):
            plain = run_script(parts)
            try:
                run = run_script(parts, partial(quorate.distributed, divide=True))
            except QuorateError:
                assert parts.loss == "late baseline"
                refused += 1
                continue
            require_one_machines_results(plain, run, workers)
        if not all(gather(keeps_speed_up(parts, plain, run, workers))):
            slower[parts.loss] += 1
    print(f"{len(seeds)} scripts on {workers} workers: {refused} refused, {slower.total()} slower: {dict(slower)}")
    assert refused <= (0.05 if len(seeds) >= 500 else 0.2) * len(seeds)
    assert refused + slower.total() <= (0.2 if len(seeds) >= 500 else 0.4) * len(seeds)


if __name__ == "__main__":
    run_cases(globals())
