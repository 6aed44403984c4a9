"""Benchmarks, in one folder for each topic of `docs/benchmarks.md`. Run them as modules, from the repository's root:

    python -m benchmarks.slow_links.overlap --quick     # one benchmark
    python -m benchmarks.run_all --quick                # all of them
    python -m benchmarks.page                           # write the pages from `results/`

`support/` holds shared code, and `peers/` the programs that run other systems for comparison.
"""
