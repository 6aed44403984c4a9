"""Observes by what a script's loss divides, so that batches can be joined as if they had been one.

A loss is usually a mean: a sum S over a batch, divided by a denominator D. That is the number of rows, the sum of their
class weights, or the number of tokens that aren't padding. The mean over several batches is sum(S) / sum(D), so each
batch's gradient counts in proportion to its D.

- `means`: reads the denominators from the top of a loss's autograd graph.
- `rows`: counts the samples of a batch.
- `steps`: combines the backward passes of one step.
- `watch`: the hooks on a script, and `quorate.set_denominator`.
"""
