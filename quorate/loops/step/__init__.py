"""All that happens between `backward()` and the update, for both transports.

- `step`: a whole step, the choice of its rate, and the start of the clock; `transport` is all that it needs.
- `reads` notices the first read of a gradient, and `gradients` is what a transport calls around an average.
- `sharing` begins and ends `shared_gradients`, for which `batch_weights` and `batch_norm` join the parties' batches.
- `gain` measures what an average is worth, and `boost` applies the factors to an optimizer.
"""
