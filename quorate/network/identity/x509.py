"""Keys and X.509 certificates of a federation, as PEM.

Keys are ECDSA on the curve P-256, which every TLS library accepts; BoringSSL, which gRPC uses, refuses Ed25519 by
default. Certificates are valid from a day before they are issued, because clocks differ. Needs the extra
`federation`.
"""

from __future__ import annotations

import datetime
import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address
from pathlib import Path
from typing import Literal

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from quorate.core.errors import DataError

_CLOCK_SKEW = datetime.timedelta(days=1)
_USAGES = {"server": ExtendedKeyUsageOID.SERVER_AUTH, "client": ExtendedKeyUsageOID.CLIENT_AUTH}


@dataclass(frozen=True)
class KeyPair:
    """A private key and its certificate, as PEM."""

    key: bytes = field(repr=False)
    certificate: bytes


def now() -> datetime.datetime:
    """Return the time in UTC, rounded down to seconds as in certificates."""
    return datetime.datetime.now(datetime.UTC).replace(microsecond=0)


def authority(name: str, days: float) -> KeyPair:
    """Create a certificate authority, which can sign certificates but no further authorities.

    Args:
        name: up to 64 characters.
        days: validity of the authority's certificate, in days.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    usage = x509.KeyUsage(*(bit in (5, 6) for bit in range(9)))  # key_cert_sign and crl_sign
    builder = (
        _certificate_builder(name, name, key.public_key(), days)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
    )
    return KeyPair(
        _private_key_to_pem(key), builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
    )


def issue(
    signer: KeyPair, name: str, purpose: Literal["server", "client"], days: float, hosts: Sequence[str] = ()
) -> KeyPair:
    """Create a key, and a certificate that an authority signs.

    Args:
        signer: the authority.
        name: the subject's name, up to 64 characters.
        purpose: the end of a connection at which the certificate is accepted.
        days: validity of the certificate in days, capped at the authority's expiry.
        hosts: names and addresses of a server.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    return KeyPair(_private_key_to_pem(key), _sign_certificate(signer, key.public_key(), name, purpose, days, hosts))


def request(key: bytes | None = None) -> KeyPair:
    """Create a certificate signing request (PKCS #10) for `issue_for`; return it with its key, as a `KeyPair`.

    The authority chooses the name, so that the request has none.

    Args:
        key: an existing private key, as PEM, which proves that the same client asks; None: generate a new key.
    """
    private = ec.generate_private_key(ec.SECP256R1()) if key is None else _load_private_key(key, "the key")
    signed = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(private, hashes.SHA256())
    return KeyPair(_private_key_to_pem(private), signed.public_bytes(serialization.Encoding.PEM))


def issue_for(signer: KeyPair, request: bytes, name: str, days: float) -> bytes:
    """Issue a client certificate, as PEM, for the public key in a signing request; see `issue`.

    Args:
        request: see `request`; nothing but its key is used.

    Raises:
        DataError: see `has_same_key`.
    """
    return _sign_certificate(signer, _request_public_key(request), name, "client", days)


def has_same_key(request: bytes, certificate: bytes) -> bool:
    """Return whether a signing request and a certificate have the same public key.

    Raises:
        DataError: if the request is not valid, or its key is not an ECDSA P-256 key.
    """
    return _request_public_key(request) == x509.load_pem_x509_certificate(certificate).public_key()


def key_fingerprint(request: bytes) -> str:
    """Return the SHA-256 of a request's public key (SubjectPublicKeyInfo) in hexadecimal, for people to compare.

    Raises:
        DataError: see `has_same_key`.
    """
    public = _request_public_key(request).public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return hashlib.sha256(public).hexdigest()


def _request_public_key(request: bytes) -> ec.EllipticCurvePublicKey:
    """Verify a certificate signing request's self-signature and key type, and return its public key."""
    try:
        asked = x509.load_pem_x509_csr(request)
        public, valid = asked.public_key(), asked.is_signature_valid
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise DataError("the certificate signing request is damaged") from error
    if not isinstance(public, ec.EllipticCurvePublicKey) or not isinstance(public.curve, ec.SECP256R1):
        raise DataError("the certificate signing request has no ECDSA key on the curve P-256")
    if not valid:
        raise DataError("the certificate signing request was not signed by its own key")
    return public


def _sign_certificate(
    signer: KeyPair,
    public: ec.EllipticCurvePublicKey,
    name: str,
    purpose: Literal["server", "client"],
    days: float,
    hosts: Sequence[str] = (),
    uri: str = "",
) -> bytes:
    """Build a certificate for a public key and sign it with the authority's key; see `issue`."""
    issuer = certificate(signer.certificate, "the authority's certificate")
    signing_key = _load_private_key(signer.key, "the authority's key")
    left = (issuer.not_valid_after_utc - now()) / datetime.timedelta(days=1)
    builder = (
        _certificate_builder(name, _common_name(issuer), public, min(days, left))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.KeyUsage(True, *(False for _ in range(8))), critical=True)  # digital_signature
        .add_extension(x509.ExtendedKeyUsage([_USAGES[purpose]]), critical=True)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer.public_key()),  # type: ignore[arg-type]
            critical=False,
        )
    )
    if hosts:
        names = x509.SubjectAlternativeName([_general_name(host) for host in hosts])
        builder = builder.add_extension(names, critical=False)
    elif uri:
        names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri)])
        builder = builder.add_extension(names, critical=False)
    return builder.sign(signing_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def _read_uri(pem: bytes) -> str:
    """Return the `uri` of `_sign_certificate`; "" if there is none."""
    try:
        names = certificate(pem, "the certificate").extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except (DataError, x509.ExtensionNotFound):
        return ""
    return "".join(names.value.get_values_for_type(x509.UniformResourceIdentifier))


def certificate(pem: bytes, what: str) -> x509.Certificate:
    """Parse a PEM certificate.

    Args:
        what: description of the certificate, for the error message.

    Raises:
        DataError: if it can't be read.
    """
    try:
        return x509.load_pem_x509_certificate(pem)
    except ValueError as error:
        raise DataError(f"{what} is damaged: it contains no certificate in PEM format") from error


def first_certificate(pem: bytes, what: str) -> bytes:
    """Return only the first certificate in PEM text, which may come from an untrusted source and hold more.

    Raises:
        DataError: see `certificate`.
    """
    return certificate(pem, what).public_bytes(serialization.Encoding.PEM)


def fingerprint(pem: bytes, what: str = "the certificate") -> str:
    """Return the SHA-256 of a certificate in hexadecimal, for people to compare.

    Raises:
        DataError: see `certificate`.
    """
    return certificate(pem, what).fingerprint(hashes.SHA256()).hex()


def expires(pem: bytes, what: str = "the certificate") -> datetime.datetime:
    """Return when a certificate expires.

    Raises:
        DataError: see `certificate`.
    """
    return certificate(pem, what).not_valid_after_utc


def valid_from(pem: bytes, what: str = "the certificate") -> datetime.datetime:
    """Return the start of a certificate's validity; of two certificates, the one with the later start is newer.

    Raises:
        DataError: see `certificate`.
    """
    return certificate(pem, what).not_valid_before_utc


def validity(pem: bytes, what: str = "the certificate") -> float:
    """Return the days for which a certificate was issued.

    Raises:
        DataError: see `certificate`.
    """
    return (expires(pem, what) - valid_from(pem, what) - _CLOCK_SKEW) / datetime.timedelta(days=1)


def require_matching(pair: KeyPair, authority: bytes, paths: tuple[Path, Path, Path]) -> None:
    """Check that a certificate belongs to its private key, and is signed by the authority.

    Args:
        authority: the authority's certificate, as PEM.
        paths: paths of the key, the certificate and the authority's certificate, for error messages.

    Raises:
        DataError: if one is damaged or does not match.
    """
    key_path, own_path, authority_path = (f"`{path}`" for path in paths)
    own = certificate(pair.certificate, f"the certificate in {own_path}")
    signer = certificate(authority, f"the authority's certificate in {authority_path}")
    if _load_private_key(pair.key, f"the key in {key_path}").public_key() != own.public_key():
        raise DataError(f"the key in {key_path} does not match the certificate in {own_path}")
    try:
        own.verify_directly_issued_by(signer)
    except (ValueError, TypeError, InvalidSignature) as error:
        raise DataError(f"the certificate in {own_path} was not signed by the authority in {authority_path}") from error


def sign(key: bytes, content: bytes) -> bytes:
    """Return a signature of a content by a private key in PEM format.

    Raises:
        DataError: if the key can't be read.
    """
    return _load_private_key(key, "the key").sign(content, ec.ECDSA(hashes.SHA256()))


def client_that_signed(own: bytes, authority: bytes, content: bytes, signature: bytes) -> str:
    """Verify a signature and the signer's client certificate, and return the client's name.

    Args:
        own: the client's certificate. A server's is not accepted, though the same authority issues it.
        authority: the authority's certificate, as PEM.

    Raises:
        DataError: if the authority has not issued the certificate to a client, it has expired, or it is not the
            signer's.
    """
    signer, issuer = certificate(own, "the certificate"), certificate(authority, "the authority's certificate")
    try:
        signer.verify_directly_issued_by(issuer)
        usage = signer.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except (ValueError, TypeError, InvalidSignature, x509.ExtensionNotFound) as error:
        raise DataError("its certificate was not issued by this federation") from error
    if list(usage) != [_USAGES["client"]]:
        raise DataError("its certificate is not a client certificate")
    if now() < signer.not_valid_before_utc:
        raise DataError(f"its certificate is not valid before {signer.not_valid_before_utc:%Y-%m-%d %H:%M} UTC")
    if now() > signer.not_valid_after_utc:
        raise DataError(f"its certificate expired on {signer.not_valid_after_utc:%Y-%m-%d}")
    public = signer.public_key()
    try:
        if not isinstance(public, ec.EllipticCurvePublicKey):
            raise InvalidSignature
        public.verify(signature, content, ec.ECDSA(hashes.SHA256()))
    except InvalidSignature as error:
        raise DataError("its signature is not valid") from error
    return str(signer.subject.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value)


def _certificate_builder(
    name: str, issuer: str, public: ec.EllipticCurvePublicKey, days: float
) -> x509.CertificateBuilder:
    """Start a certificate with subject, issuer, public key, a random serial number and a validity of `days`."""
    issued = now()
    return (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]))
        .issuer_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, issuer)]))
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(min(issued - _CLOCK_SKEW, issued + datetime.timedelta(days=days) - _CLOCK_SKEW))
        .not_valid_after(issued + datetime.timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
    )


def _general_name(host: str) -> x509.GeneralName:
    """Return the subject alternative name for a host: an IP address or a DNS name."""
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _common_name(issuer: x509.Certificate) -> str:
    return str(issuer.subject.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value)


def _load_private_key(pem: bytes, what: str) -> ec.EllipticCurvePrivateKey:
    """Parse an ECDSA private key from PEM; `what` describes it in error messages."""
    try:
        key = serialization.load_pem_private_key(pem, password=None)
    except (ValueError, TypeError) as error:
        raise DataError(f"{what} is damaged: it contains no private key in PEM format") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise DataError(f"{what} is not an ECDSA key")
    return key


def _private_key_to_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
