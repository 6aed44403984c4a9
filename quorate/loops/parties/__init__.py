"""What workers with their own data count together, in a process group and in a federation.

- `party`: the argument `samples`, and what the parties count before their first step; `same_model` compares models.
- `sums`: what a transport has to provide. All of it is sums, so masks work.
- `metrics`: `quorate.pool_metrics`; `tallies` has its sums, `binned` its exact counts, and `noisy_counts` those that
  epsilon covers.
"""
