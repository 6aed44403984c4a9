"""Homomorphic encryption: t of n key holders together decrypt the sum of encrypted updates, and nothing else.

The scheme is BFV; see `quorate.privacy.homomorphic`. The first n clients become key holders. A client needs only their
public keys, so it may upload at any time. Up to n - t holders may be absent. A key holder refuses a sum of too few
clients, one of updates that their clients have not signed, and an update that is in another sum.

With Microsoft SEAL, each holder has a key of its own, and a client encrypts a masked Shamir share of its update for
each. With OpenFHE, the holders have parts of one joint key. Both give the same sum, bit for bit.

What is not protected:

- t holders that share their keys with the server can decrypt every update. 2 t - n holders that help a server which
  lies about the uploads can reveal single updates: 4 of 5 withstand two such holders, 3 of 5 none.
- With SEAL, a server that alters ciphertexts, or has a client alter its own, can learn the holders' keys of BFV.
  Updates are then hidden by their masks alone, whose seeds are encrypted by X25519, as those of `key_holders` are.
- With OpenFHE, a client that helps a lying server can choose its ciphertexts so that those of others cancel, or so that
  what holders reply reveals their keys, and so every update. Use it with known clients, `members` in [privacy], or with
  a server that follows the protocol.
- A wrong decryption by a holder, or keys that are not made as described, go unnoticed.
- The sum itself can reveal something: that needs differential privacy.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Literal

from quorate.core.errors import RecipeError, RunError
from quorate.core.messages import Message
from quorate.core.registry import ADDED
from quorate.privacy.homomorphic.scheme import MOST_KEYS, PUBLIC_KEY
from quorate.privacy.secure_aggregation import Participant, Steps, Upload, Words
from quorate.privacy.secure_aggregation.common.encrypted_sums import MOST_TERMS
from quorate.privacy.secure_aggregation.common.joint_key import identities
from quorate.privacy.secure_aggregation.common.openfhe_protocol import OpenFheProtocol
from quorate.privacy.secure_aggregation.common.seal_protocol import SealProtocol

_HOLDERS = 5
_OPENFHE_TENSORS = {"sealed", "terms", "keys"}  # each request with tensors has one of them, and none of SEAL's has


@dataclass(frozen=True)
class Homomorphic:
    """Secure aggregation by homomorphic encryption.

    Args:
        holders: number of clients that hold keys, n; None: 5, or all clients if there are fewer.
        threshold: t, holders that decrypt a sum, more than half of n; None: the smallest such number.
        python: name or path of a Python that has the package openfhe, which selects that library; None: look for one.
        library: the library that encrypts, "seal" or "openfhe"; None: "seal", unless `python` is given, only OpenFHE
            is installed, or the run began with OpenFHE.
    """

    holders: int | None = None
    threshold: int | None = None
    python: str | None = None
    library: Annotated[Literal["seal", "openfhe"] | None, ADDED] = None

    @property
    def per_round(self) -> bool:
        """False: clients are prepared only once, because each can encrypt with the holders' public keys."""
        return False

    @property
    def uses_openfhe(self) -> bool:
        """Whether OpenFHE encrypts on this machine."""
        return self._names_openfhe or self.falls_back

    @property
    def _names_openfhe(self) -> bool:
        """Whether the recipe selects OpenFHE explicitly, with `library` or `python`."""
        return self.library == "openfhe" or self.python is not None

    @property
    def falls_back(self) -> bool:
        """Whether OpenFHE is used because no library is named, and it is the only one that is installed."""
        numbers = self._holders_and_threshold(_HOLDERS)
        if not self.follows_server or _is_installed(SealProtocol(*numbers)):
            return False
        openfhe = OpenFheProtocol(*numbers, None)
        return openfhe.keys <= MOST_KEYS and _is_installed(openfhe)

    @property
    def follows_server(self) -> bool:
        """Whether a client switches to OpenFHE if its server uses it.

        A server does so with this recipe if it lacks SEAL, or if its run began with OpenFHE.
        """
        return self.library is None and self.python is None

    def check(self, clients: int, cohort: int, minimum: int) -> None:
        """Validate the library, holders, threshold and sum size.

        An error is raised if nothing is protected or no sum is possible.
        """
        n, t = self._holders_and_threshold(clients)
        if self.library == "seal" and self.python is not None:
            raise RecipeError(
                '`python` names the Python that runs OpenFHE, but `library` is "seal"', "remove one of the two settings"
            )
        if n < 1:
            raise RecipeError(f"`holders` is a number of clients, at least 1; got {n}", f"holders = {min(5, clients)}")
        if n > clients:
            raise RecipeError(
                f"there are more key holders ({n}) than clients ({clients})", f"holders = {min(5, clients)}"
            )
        if not n < 2 * t <= 2 * n:  # else two groups could decrypt different sums
            raise RecipeError(
                f"threshold = {t} must be more than half of holders = {n}, and at most all of them",
                f"threshold = {n // 2 + 1}",
            )
        if (keys := OpenFheProtocol(n, t, None).keys if self._names_openfhe else n) > MOST_KEYS:
            raise RecipeError(
                f"a threshold of {t} of {n} key holders needs {keys} keys, but at most {MOST_KEYS} are supported",
                f"holders = {min(7, clients)}",
            )
        if not 2 <= minimum <= cohort:
            raise RecipeError(f"a sum of {minimum} to {cohort} updates can't be protected", "a minimum of 2 or more")
        if cohort > (most := min(clients, MOST_TERMS)):
            raise RecipeError(f"a sum of {cohort} encrypted updates is too large", f"at most {most} updates")

    def require_installed(self) -> None:
        """Raise if the encryption library is missing. Reading a recipe skips this, so stored runs open on any machine.

        Raises:
            RunError: with the command that installs it.
        """
        self._select_protocol(_HOLDERS).require_installed()

    def count_colluders(self, clients: int) -> int:
        """Return how many key holders can read an update if they give their secrets to the server."""
        return self._holders_and_threshold(clients)[1]

    def visibility(self, clients: int) -> Mapping[str, str]:
        """Return what server, holders and colluding parties can read."""
        n, t = self._holders_and_threshold(clients)
        if self.uses_openfhe:
            weakness = {"one client with a dishonest server": "possibly each client's update (OpenFHE)"}
        else:
            weakness = {"a dishonest server": "possibly the holders' keys of SEAL; masks still hide each update"}
        return {
            "server": "the weighted sum of a round's updates; of each client, its number of samples and steps",
            "other clients": "the global model only",
            **weakness,
            f"{2 * t - n} of {n} key holders with a dishonest server": "possibly each client's update",
            f"{t} of {n} key holders with the server": "each client's update",
            "audit": "no third party has audited this protocol",
        }

    def announcement_like(self, clients: int) -> Mapping[str, Message]:
        """Return the schema of the announcement: the holders and their public keys."""
        return self._select_protocol(clients).announcement_like()

    def protected_like(self, words: Words, clients: int) -> Message:
        """Return the schema of an upload: the key holders' numbers, a proof, and ciphertexts."""
        return self._select_protocol(clients).protected_like(words, clients)

    def request_like(self, kind: str, words: Words, clients: int) -> Mapping[str, Message]:
        """Return the schema of the requests in a phase of this kind."""
        return self._select_protocol(clients).request_like(kind, words, clients)

    def reply_like(self, kind: str, words: Words, clients: int) -> Mapping[str, Message]:
        """Return the schema of the replies in a phase of this kind."""
        return self._select_protocol(clients).reply_like(kind, words, clients)

    def _holders_and_threshold(self, clients: int) -> tuple[int, int]:
        """Return the number of key holders n and the threshold t, with defaults filled in."""
        n = min(_HOLDERS, clients) if self.holders is None else self.holders
        return n, n // 2 + 1 if self.threshold is None else self.threshold

    def _select_protocol(self, clients: int, *, server_uses_openfhe: bool = False) -> SealProtocol | OpenFheProtocol:
        """Return the OpenFHE or the SEAL implementation, depending on the settings and the server's library."""
        if self.uses_openfhe or (server_uses_openfhe and self.follows_server):
            return OpenFheProtocol(*self._holders_and_threshold(clients), self.python)
        return SealProtocol(*self._holders_and_threshold(clients))

    def protect(self, words: Words, announcement: Mapping[str, Message], own: Participant) -> Message:
        """Encrypt a client's integer update with the announced public keys."""
        is_joint = announcement["key"][0].dim() == len(PUBLIC_KEY)  # SEAL's keys have a dimension for the holders
        return self._select_protocol(own.clients, server_uses_openfhe=is_joint).protect(words, announcement, own)

    def reply(self, kind: str, request: Mapping[str, Message], words: Words, own: Participant) -> Mapping[str, Message]:
        """Compute a key holder's reply to the server's request."""
        protocol = self._select_protocol(own.clients, server_uses_openfhe=not _OPENFHE_TENSORS.isdisjoint(request))
        return protocol.reply(kind, request, own)

    def prepare(
        self, round: int, clients: Sequence[int], size: int
    ) -> Steps[tuple[Sequence[int], Mapping[str, Message]]]:
        """Have the first clients generate keys as holders, waiting for any that are not connected yet."""
        candidates = [*clients, *(each for each in range(size) if each not in clients)]
        return clients, (yield from self._select_protocol(size).set_up(candidates))

    def identities(self, announcement: Mapping[str, Message]) -> Mapping[int, bytes]:
        """Return the identities of the key holders."""
        return identities(announcement)

    def renew(
        self, announcement: Mapping[str, Message], lost: Collection[int], present: Sequence[int], size: int
    ) -> Steps[Mapping[str, Message]]:
        """Set up new keys if fewer than t holders of the current keys remain.

        Otherwise the announcement is returned unchanged.
        """
        left = [each for each in self.identities(announcement) if each not in lost]
        if len(left) >= self._holders_and_threshold(size)[1]:
            return announcement
        candidates = dict.fromkeys([*present, *range(size)])  # each once
        return (yield from self._select_protocol(size).set_up(list(candidates)))

    def recover(self, uploads: Sequence[Upload], words: Words, size: int) -> Steps[Words]:
        """Add encrypted updates one by one, and let the key holders decrypt their sum."""
        return self._select_protocol(size).recover(uploads, words, size)


def _is_installed(protocol: SealProtocol | OpenFheProtocol) -> bool:
    try:
        protocol.require_installed()
    except RunError:
        return False
    return True
