"""DP-SGD on the rows of all parties, with noise of which each party adds a share under the masks.

- `guarantee`: the argument `privacy`, and what it promises; `account` and `payments`: what a party spends.
- `batches`: each person is in a step's batch with the same probability, in secret.
- `gradients`: the sum of the people's clipped gradients, each of which is computed from one person's rows alone.
- `noisy_gradients`: the exchange of a step; `training` joins these parts for one loop.
"""
