"""Proofs of learning on encrypted data: a server checks a client's training, and sees neither its rows nor its update.

A client encrypts its rows once. With each encrypted update it sends a witness: the encrypted factors of every
multiplication of its training, among them the parameters after each local step. The training was honest if a list of
quadratic equations holds (`statement.py`). The server evaluates one random linear combination of all of them on the
ciphertexts (`verifier.py`), and a key holder answers whether the result is zero up to noise (`key_holder.py`).

The equations have degree 2 for any number of steps, so the scheme needs neither rotation nor relinearisation keys, and
activations need no polynomial approximation. The scheme is CKKS (Cheon, Kim, Kim and Song, 2017) as Microsoft SEAL
implements it. The protocol around it has not been audited; `docs/trust.md` says who learns what.
"""
