"""Pairwise masks for the sums of a study, all of which must have the same sites.

A secret is recovered only from the shares of all its holders, so that no sum can be revealed without one of its sites.
Each site remembers the sites of its first sum, and helps with no sum of others. So a server can't repeat a query
without one site and subtract the sums, even if it lies about who has dropped out.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from quorate.core.messages import Message
from quorate.privacy.secure_aggregation import Participant, Refused, Vault, Words
from quorate.privacy.secure_aggregation.common.pairwise_graph import ABSENT, SURVIVED
from quorate.privacy.secure_aggregation.pairwise import Pairwise

NEIGHBORS = 16
"""The maximum number of sites with which a site shares masks. All would have to help the server to unmask that site."""
_SITES = "pairwise sites"


@dataclass(frozen=True)
class CompleteSums(Pairwise):
    """Pairwise masks that can be removed only from the sum of all sites."""

    def _holders_and_threshold(self, selected: int) -> tuple[int, int]:
        """Return the number of share holders per secret and the threshold, which are equal here."""
        holders = min(selected, NEIGHBORS + 1)
        return holders, holders

    def protect(self, words: Words, announcement: Mapping[str, Message], own: Participant) -> Message:
        """Mask words in place."""
        return super().protect(words, announcement, _with_study_vault(own))

    def reply(self, kind: str, request: Mapping[str, Message], words: Words, own: Participant) -> Mapping[str, Message]:
        """Carry out a site's part of a phase.

        Raises:
            Refused: If the sum lacks a site, or has other sites than an earlier one.
        """
        own = _with_study_vault(own)
        if kind != "survivors":
            return super().reply(kind, request, words, own)
        stages, earlier = request["stages"][0].numpy().tobytes(), own.vault.read(_SITES)
        if not set(stages) <= {ABSENT, SURVIVED} or earlier not in (None, stages):
            raise Refused(
                "the server asks for a sum that omits some of the study's sites or includes different ones: the"
                " difference of two sums would reveal these sites' values"
            )
        signed = super().reply(kind, request, words, own)
        if earlier is None:
            own.vault.write(_SITES, stages)
        return signed


def list_study_sites(own: Participant) -> list[int]:
    """Return the numbers of the sites that are in each sum of this run's study.

    Raises:
        Refused: If there has been no sum yet.
    """
    stages = _StudyVault(own.vault).read(_SITES)
    if stages is None:
        raise Refused("this site has not been in the study's first sum", "begin a new run")
    return [site for site, stage in enumerate(stages) if stage == SURVIVED]


@dataclass(frozen=True)
class _StudyVault:
    """A vault wrapper that keeps a study's masks apart from a training run's, which reveals dropouts' secrets."""

    vault: Vault

    def read(self, name: str) -> bytes | None:
        """Read the study's entry for `name` from the wrapped vault; None if there is none."""
        return self.vault.read(_study_entry_name(name))

    def write(self, name: str, content: bytes) -> None:
        """Write an entry to the wrapped vault under the study's version of `name`."""
        self.vault.write(_study_entry_name(name), content)

    def delete(self, name: str) -> None:
        """Delete the study's entry for `name` from the wrapped vault."""
        self.vault.delete(_study_entry_name(name))


def _study_entry_name(name: str) -> str:
    """Return the name under which a study stores a vault entry: pairwise secrets get a prefix."""
    return f"study {name}" if name.startswith("pairwise") else name  # the members' public keys are shared


def _with_study_vault(own: Participant) -> Participant:
    """Return the participant with its vault wrapped in a `_StudyVault`."""
    return replace(own, vault=_StudyVault(own.vault))
