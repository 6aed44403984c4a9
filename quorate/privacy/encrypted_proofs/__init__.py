"""Proofs of learning on encrypted data: a server checks a client's training, and sees neither its rows nor its update.

A client encrypts its rows once. With each encrypted update it sends a witness: the encrypted factors of every
multiplication of its training, among them the parameters after each local step. The training was honest if a list of
quadratic equations holds (`statement.py`). The server evaluates one random linear combination of all of them on the
ciphertexts (`verifier.py`), and a key holder answers whether the result is zero up to noise (`key_holder.py`).

The equations have degree 2 for any number of steps, so the scheme needs neither rotation nor relinearisation keys, and
activations need no polynomial approximation. The scheme is CKKS (Cheon, Kim, Kim and Song, 2017) as Microsoft SEAL
implements it. The protocol around it has not been audited; `docs/trust.md` says who learns what.

The client trains in float64, on batches that follow from the seed. To prove that x is not negative, it supplies the
square root. For ReLU or the hinge, it supplies a bit b for which (2 b - 1) x is not negative. For sigmoid or tanh, it
supplies the quotients of a rational approximation, which is accurate to 1e-6 for supported logits, and always in the
function's range.

The server draws the coefficients of its check after the upload. The same check requires zeros in unused slots and
imaginary parts, binary labels, and rows and updates within their limits. A second test rules out plaintexts that wrap
around the modulus. The server adds noise to that test, and a hash function fixes half of each public key, so the key
holder can't choose keys that reveal a query's values.

The server adds the checked ciphertexts. The key holder opens the sum from half of each ciphertext, which reveals
nothing to it, and adds noise to hide its key. Updates lie on a grid of 2^-36, so rounding removes the noise.
"""
