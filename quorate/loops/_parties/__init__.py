"""Training on data that stay with their parties, in a process group and in a federation.

Local steps fail if the parties' data differ: each model runs towards its own data, and an optimizer such as Adam gives
each party other scales. So "auto" lets the parties share their gradients. All of them then run the script's optimizer
on the same mean, and hold the same model, as one machine with the pooled data and a larger batch would.

    weight      r = a party's rows / the mean number of rows, times its batch's denominator for each row / the usual
                one; 1 with `weighting="equal"`
    unit        u = sqrt(v) + 0.1 * the mean of sqrt(v) over the tensor, with v <- 0.95 * v + 0.05 * mean^2
    term        x = (r * gradient + residual) / u, rounded; what is left out becomes the next residual
    mean        u * (the sum of the terms, rounded again) / the sum of r

All parties compute the unit from the means, so it costs no bytes. It gives each entry an error in proportion to its
usual size, which is what Adam needs. Each message has about 1.5 bits for each parameter.

- `party`: the argument `samples`, and what the parties count together before their first step.
- `sums`: what a transport has to provide. All of it is sums, so masks work.
- `shared_gradients`: the equations above; `codes` rounds and compresses.
- `batch_weights`: the part of the weight that depends on the batch, and how masks hide it.
- `agreement`: tells noise from lasting differences, and gives that to the rule of `quorate.programs._scaling`.
- `batch_norm`: lets BatchNorm normalise as it would in a batch of all parties.
- `metrics`: `quorate.pool_metrics`; `tallies` has its sums.
"""
