"""A site remembers which people it has answered about, so that the difference of two studies can't isolate a few.

- `sets`: the sets of people that a study's answers rest on.
- `memory`: the files in the site's home.
- `filters`: the conditions of `rows` that each table has been asked about.
- `differences`: the search for combinations of sets that leave only a few people.
- `plans`: what the studies of one analysis plan must have in common, in place of being compared.
- `findings`: a reason to hold a study.
- `guard`: the checks at admission and at the exit gate, and the operator's approvals.
"""
