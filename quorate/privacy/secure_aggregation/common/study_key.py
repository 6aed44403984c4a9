"""A key that the sites of a study share, and that their server does not learn.

Each site signs a fresh public key with its identity. The first site draws the study's key, encrypts it to each of
these, and signs the envelopes. The study's sites are those of its first sum, which `CompleteSums` remembers.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from quorate.core.errors import DataError
from quorate.core.keys import KEY_BYTES, SIGNATURE_BYTES, Unsealer, is_signed, seal
from quorate.privacy.secure_aggregation import Participant, Refused
from quorate.privacy.secure_aggregation.common.complete_sums import list_study_sites
from quorate.privacy.secure_aggregation.common.members import require_member

_KEY = "study key"
_PRIVATE_KEY = "study private key"
_OFFER = b"quorate study: public key"
_ENVELOPE = b"quorate study: shared key"


def make_offer(own: Participant) -> bytes:
    """Return the signed public key to which the study's key is encrypted for this site."""
    return _sign(own, _OFFER, _load_unsealer(own).public)


def make_envelopes(own: Participant, offers: Sequence[bytes]) -> Mapping[int, bytes]:
    """At the study's first site, return the encrypted key for each site; at the others, nothing.

    Args:
        offers: The result of `make_offer` by the number of each client.

    Raises:
        Refused: If an offer is not signed by its site.
    """
    sites = list_study_sites(own)
    if own.number != sites[0]:
        return {}
    key = _load_secret(own, _KEY)
    envelopes = {}
    for site in sites:
        public = _verify(own, site, _OFFER, offers[site])
        try:
            envelopes[site] = _sign(own, _ENVELOPE, seal(key, public, _ENVELOPE))
        except ValueError as error:
            raise Refused(f"client {site} has offered an invalid public key for the study") from error
    return envelopes


def open_envelope(own: Participant, envelope: bytes) -> bytes:
    """Store and return the study's key; a site keeps the first one that it gets.

    Raises:
        Refused: If the envelope is not from the study's first site, or not for this one.
    """
    key = get_study_key(own)
    if key is not None:
        return key
    sealed = _verify(own, list_study_sites(own)[0], _ENVELOPE, envelope)
    try:
        key = _load_unsealer(own).open(sealed, _ENVELOPE)
    except DataError as error:
        raise Refused("the study's key was not encrypted for this site", "begin a new run") from error
    own.vault.write(_KEY, key)
    return key


def get_study_key(own: Participant) -> bytes | None:
    """Return the study's key; None if this site has none yet."""
    return own.vault.read(_KEY)


def _load_unsealer(own: Participant) -> Unsealer:
    return Unsealer(_load_secret(own, _PRIVATE_KEY))


def _load_secret(own: Participant, name: str) -> bytes:
    """Return a secret of the run's vault, which is drawn when it is first needed."""
    secret = own.vault.read(name)
    if secret is None:
        secret = own.random(KEY_BYTES)
        own.vault.write(name, secret)
    return secret


def _sign(own: Participant, purpose: bytes, content: bytes) -> bytes:
    """Return the site's identity, its signature, and the content."""
    return own.signer.public + own.signer.sign(purpose + own.number.to_bytes(4, "little") + content) + content


def _verify(own: Participant, sender: int, purpose: bytes, message: bytes) -> bytes:
    """Return the content of a message that `_sign` has made at another site, or at this one."""
    identity = message[:KEY_BYTES]
    signature = message[KEY_BYTES : KEY_BYTES + SIGNATURE_BYTES]
    content = message[KEY_BYTES + SIGNATURE_BYTES :]
    is_impostor = sender == own.number and identity != own.signer.public
    if is_impostor or not is_signed(identity, purpose + sender.to_bytes(4, "little") + content, signature):
        raise Refused(f"the server has sent a key for the study that client {sender} has not signed")
    require_member(own, sender, identity)
    return content
