"""DP-SGD on the rows of all parties, with noise of which each party adds a share under the masks.

- `guarantee`: the argument `privacy`, and what it promises; `account`: what a party has spent, and how much noise fits.
- `batches`: each person is in a step's batch with the same probability, in secret.
- `row_gradients`: Opacus clips each person's gradient; `independence` refuses a loss that mixes rows.
- `noisy_gradients`: the exchange of a step; `training` joins these parts for one loop.
"""
