"""The rule for rate and clock: how much longer the mean step of several workers may be, and what it is worth.

Measurements go in, and factors come out. Nothing here communicates, or knows a script or an optimizer object.

A script's learning rate suits the noise of one batch. The mean of n workers' steps has an nth of that variance, so it
may be n times as long, and then stands for n steps of one machine. That holds only as far as the steps are noise, and
as the gradient stays the same along the longer step. The *gain* g is the factor that is safe. It multiplies the rate,
and the clock counts g steps. With a clock, each round and step uses these equations, whose numbers are in `constants`:

    agreement     A = | mean of the n changes, each divided by its length |^2
    correlation   c <- 0.8 * c + 0.2 * clip((n * A - 1) / (n - 1) / fidelity, 0, 1), from c = 1
    age           a = fragments * interval / 2 + overlap
    risk          x = min(1, 1.5 * (c + 0.38 * sqrt(a) / cbrt(t))), in the workers' step t = 1, 2, ...
    worth         w = the sum over the workers of speed / (1 + (x * lag)^2), which is n for equal ones
    gain          g = 1 / sqrt(1 / w^2 + (1 - 1 / w^2) * x^2)
    stretch       s = 1 + (1 - 0.9^(t - 1)) / (a * g)

The correlation is the share of a change that all workers have in common. It is high early, with large batches, and
when the model oscillates. The codec's error hides a part of it, which `fidelity` puts back. The second term of the risk
stands for what no round can show: the workers' models drift apart with the root of the age, and a young model bears
little of that. The factor of 1.5 leaves room for a tuned rate, which is barely stable on one machine. The gain is a
smooth minimum of two limits: w, where the noise is one machine's again, and 1 / x.

A worker's own steps are g s times as long as the script's, and the mean change is divided by s. So gradients are
computed one machine's step ahead of the common model, which damps an oscillation. That lookahead builds
up as momentum does, since an optimizer's first steps are its longest, and a tuned rate leaves no room to lengthen them.

A worker may be a node of k processes, which average their own steps after each step. It adds k to the worth. Its
changes have a kth of the noise, so the correlation C that is measured between nodes stands for c = C / (k - (k - 1) C)
between processes. Its model also drifts k times more slowly, so the risk has the age 2 + (a - 2) / k. However slow the
link is, the gain thus hardly falls below that of one such node.

Further modules add to that:

- `optimizers`: a step that is g times as long is stable only if it averages many gradients, so an optimizer with
  little momentum gets more. Long memories are shortened by the gain. For steps of a fixed length, half of c counts.
- `lateness`: a slow or distant worker's lag.
- `explosions`: changes that suddenly grow halve g s, which then recovers slowly.
- `rule`: averaged gradients earn less of the gain, and local steps on different data none.
- `without_clock`: the factors of a script that skips no steps, and of recipes.

Sources: a gain from the variance between workers, and a clock that follows it, are from Johnson, Agrawal, Gu and
Guestrin, "AdaScale SGD", ICML 2020; its limit, from McCandlish, Kaplan and Amodei, "An empirical model of large-batch
training", arXiv 1812.06162, 2018.
"""
