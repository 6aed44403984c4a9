"""Homomorphic encryption: computations on encrypted numbers, by the schemes of libraries.

Sums of integers use BFV (Brakerski 2012; Fan and Vercauteren 2012). `bfv` has it with ordinary keys, as Microsoft SEAL
implements it. `scheme` has it as OpenFHE does, with a joint public key and partial decryptions that are flooded with
noise (`NOISE_FLOODING_MULTIPARTY`). Nothing of their cryptography is our own.
"""
