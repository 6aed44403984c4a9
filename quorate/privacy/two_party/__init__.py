"""Private prediction between two parties: a client with inputs, and the owner of a model. Nobody else takes part.

The client learns the class of each input, or that a value between two layers was out of range. The owner learns the
number of inputs, or that they don't suit the model. Both know the kinds and sizes of the layers. This holds for
semi-honest parties, which follow the protocol: one that deviates can falsify a class, and learn inputs or weights. No
third party has audited this code.

The result is exactly that of the model in fixed-point arithmetic; it does not depend on the random numbers.

- `base_transfers` and `transfer_extension`: oblivious transfer (OT). The owner is the sender of all extended transfers.
- `products`: linear layers and convolutions. The digits of the client's numbers select multiples of the weights.
- `garbling` and `circuits`: truncation, ReLU, max pooling, range checks and argmax. The owner garbles the circuits.
- `plan`: the division of a model into stages of one product and one circuit, and the ranges of their numbers.
- `protocol`: the steps of each party. They communicate through a `channel`, and use the function of `hashing`.
"""
