from __future__ import annotations

import datetime
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.errors import DataError
from quorate.network.identity import x509 as issuing
from quorate.network.identity.x509 import KeyPair

CA = issuing.authority("test ca", 30)
PATHS = Path("a.key"), Path("a.pem"), Path("ca.pem")
OTHER = issuing.authority("test ca", 30)


def read(pair: KeyPair) -> x509.Certificate:
    return x509.load_pem_x509_certificate(pair.certificate)


@pytest.mark.integration
@given(purpose=st.sampled_from(["server", "client"]), days=st.floats(0.1, 100))
@settings(max_examples=20, deadline=None)
def test_a_certificate_is_for_one_purpose_and_can_not_sign(purpose, days):
    found = read(issuing.issue(CA, "somebody", purpose, days))
    usage = found.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    other = {"server": ExtendedKeyUsageOID.CLIENT_AUTH, "client": ExtendedKeyUsageOID.SERVER_AUTH}[purpose]
    assert len(list(usage)) == 1
    assert other not in usage
    assert not found.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    assert not found.extensions.get_extension_for_class(x509.KeyUsage).value.key_cert_sign


@given(days=st.floats(0.1, 100))
@settings(max_examples=20, deadline=None)
def test_a_certificate_is_valid_now_and_expires_no_later_than_its_authority(days):
    found, now = read(issuing.issue(CA, "somebody", "client", days)), datetime.datetime.now(datetime.UTC)
    assert found.not_valid_before_utc < now - datetime.timedelta(hours=12)
    assert found.not_valid_after_utc <= read(CA).not_valid_after_utc
    wanted = min(now + datetime.timedelta(days=days), read(CA).not_valid_after_utc)
    assert abs(found.not_valid_after_utc - wanted) < datetime.timedelta(minutes=5)


def test_host_names_and_addresses_are_distinguished():
    hosts = ["fl.example.org", "10.0.0.1", "::1"]
    found = read(issuing.issue(CA, "server", "server", 1, hosts))
    names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == ["fl.example.org"]
    assert [str(each) for each in names.get_values_for_type(x509.IPAddress)] == ["10.0.0.1", "::1"]


def test_matching_keys_and_certificates_are_accepted():
    issuing.require_matching(issuing.issue(CA, "a", "client", 1), CA.certificate, PATHS)
    issuing.require_matching(CA, CA.certificate, PATHS)


@pytest.mark.parametrize(
    ("pair", "authority", "problem"),
    [
        (issuing.issue(OTHER, "a", "client", 1), CA.certificate, "was not signed by the authority in `ca.pem`"),
        (KeyPair(CA.key, issuing.issue(CA, "a", "client", 1).certificate), CA.certificate, "does not match"),
        (KeyPair(b"nothing", CA.certificate), CA.certificate, "the key in `a.key` is damaged"),
        (KeyPair(CA.key, b"nothing"), CA.certificate, "the certificate in `a.pem` is damaged"),
        (CA, b"", "the authority's certificate in `ca.pem` is damaged"),
    ],
)
def test_damaged_or_mismatched_keys_and_certificates_are_refused(pair, authority, problem):
    with pytest.raises(DataError, match=problem):
        issuing.require_matching(pair, authority, PATHS)


def test_the_representation_of_a_key_pair_hides_the_key():
    assert "PRIVATE" not in repr(CA)


def test_a_key_that_stays_with_its_client_gets_a_certificate_of_the_name_that_the_authority_chooses():
    own = issuing.request()
    pair = KeyPair(own.key, issuing.issue_for(CA, own.certificate, "anna-1", 10))
    issuing.require_matching(pair, CA.certificate, PATHS)
    assert read(pair).subject.rfc4514_string() == "CN=anna-1"
    assert issuing.client_that_signed(pair.certificate, CA.certificate, b"x", issuing.sign(own.key, b"x")) == "anna-1"


def test_requests_that_are_damaged_or_signed_by_another_key_are_refused():
    good = x509.load_pem_x509_csr(issuing.request().certificate).public_bytes(Encoding.DER)
    forged = x509.load_der_x509_csr(good[:-1] + bytes([good[-1] ^ 1])).public_bytes(Encoding.PEM)
    for request in (b"", b"-----BEGIN CERTIFICATE REQUEST-----\n", CA.certificate, forged):
        with pytest.raises(DataError, match="certificate signing request"):
            issuing.issue_for(CA, request, "anna", 10)


def test_only_the_first_certificate_of_a_text_is_kept():
    assert issuing.first_certificate(CA.certificate + OTHER.certificate, "it") == CA.certificate
