import pytest
import torch

from quorate.core.errors import DataError, RunError
from quorate.privacy.homomorphic.seal import Context


def make_keys(context):
    """Return a public and a secret key that have been converted to tensors and back."""
    generator, public = context.seal.KeyGenerator(context.context), context.seal.PublicKey()
    generator.create_public_key(public)
    secret = context.to_secret_key(context.to_tensor(generator.secret_key()))
    return context.to_public_key(context.to_tensor(public)), secret


def test_ckks_decrypts_what_has_travelled_as_tensors():
    context = Context("ckks", 4096, [60, 40])
    seal, (public, secret) = context.seal, make_keys(context)
    encoder, plain, encrypted = seal.CKKSEncoder(context.context), seal.Plaintext(), seal.Ciphertext()
    encoder.encode([1.5, -2.0], 2.0**40, plain)
    seal.Encryptor(context.context, public).encrypt(context.to_plaintext(context.to_tensor(plain), 2.0**40), encrypted)
    residues = context.to_tensor(encrypted)
    assert residues.shape == (2, 1, 4096)
    seal.Decryptor(context.context, secret).decrypt(context.to_ciphertext(residues, 2.0**40), plain)
    assert encoder.decode_double(plain)[:3] == pytest.approx([1.5, -2.0, 0.0], abs=1e-6)


def test_bfv_decrypts_what_has_travelled_as_tensors():
    context = Context("bfv", 4096, [36, 36, 37], 65537)
    seal, (public, secret) = context.seal, make_keys(context)
    encoder, plain, encrypted = seal.BatchEncoder(context.context), seal.Plaintext(), seal.Ciphertext()
    encoder.encode([7, 65536], plain)
    seal.Encryptor(context.context, public).encrypt(plain, encrypted)
    seal.Decryptor(context.context, secret).decrypt(context.to_ciphertext(context.to_tensor(encrypted)), plain)
    assert encoder.decode_uint64(plain)[:3] == [7, 65536, 0]


@pytest.mark.parametrize(
    "residues",
    [
        torch.full((2, 1, 4096), -1),
        torch.full((2, 1, 4096), 2**60),
        torch.ones(2, 1, 4096),
        torch.ones(2, 3, 4096, dtype=torch.int64),
        torch.ones(2, 1, 2048, dtype=torch.int64),
        torch.ones(1, 1, 4096, dtype=torch.int64),
    ],
)
def test_invalid_ciphertext_is_refused(residues):
    with pytest.raises(DataError, match="ciphertext or key"):
        Context("ckks", 4096, [60, 40]).to_ciphertext(residues, 2.0**40)


def test_parameters_below_128_bits_are_refused():
    with pytest.raises(RunError, match="SEAL refuses the parameters"):
        Context("ckks", 4096, [60, 60])
