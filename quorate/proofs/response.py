"""A worker's response to a challenge: the requested checkpoints, and their openings in the committed Merkle tree."""

from __future__ import annotations

from pathlib import Path
from typing import Literal, Protocol

from pydantic import Field
from safetensors.torch import save
from torch import Tensor

from quorate.core.errors import DataError
from quorate.core.files import read_bounded, write_atomically
from quorate.core.keys import SEALED_BYTES, Unsealer, seal
from quorate.core.own_inputs import require_no_input
from quorate.proofs import claim as claims
from quorate.proofs.challenge import Challenge
from quorate.proofs.claim import Claim, Digest, Document, read_document, write_document
from quorate.proofs.determinism import torch_threads
from quorate.proofs.merkle import Merkle
from quorate.proofs.procedure import Procedure, _match_release, require_same_training
from quorate.proofs.recorder import CHECKPOINTS, LEAVES, read_leaves
from quorate.proofs.state import State, max_bytes, mismatch
from quorate.proofs.store import CheckpointStore, parse_tensors, read_tensors

FILE = "answer.json"


class NotRequested(DataError):
    """A checkpoint is missing in a response because the challenge has not requested it."""


class CheckpointSource(Protocol):
    """The checkpoints to which a verifier has access."""

    def opening(self, number: int) -> list[bytes]:
        """Return the siblings on the path from a checkpoint's leaf to the root."""

    def state(self, number: int, initial: State) -> State:
        """Return the state at a checkpoint of the training with this initial state.

        Raises:
            DataError: if it is missing or damaged, or can't belong to this training.
        """


class Proof:
    """A complete proof, which the worker itself or the verifier has on disk.

    Args:
        folder: the proof's folder.
        procedure: the proven training, from which deleted checkpoints are recomputed.
        claim: the proof's claim, if it has been read already; None: read it from the folder.

    Raises:
        DataError: naming the file that is missing or damaged.
    """

    def __init__(self, folder: Path, procedure: Procedure, claim: Claim | None = None) -> None:
        """Read a proof's claim and leaves from `folder`, and build the Merkle tree of its checkpoints."""
        self.claim = claim or read_document(folder / claims.FILE, Claim)
        self.procedure, self._store = procedure, CheckpointStore(folder / CHECKPOINTS)
        self.leaves = read_leaves(folder / LEAVES, self.claim.job.checkpoints)
        self._tree = Merkle(self.leaves)
        self.root = self._tree.root

    def opening(self, number: int) -> list[bytes]:
        """Return the Merkle inclusion proof of checkpoint `number`."""
        return self._tree.opening(number)

    def is_stored(self, number: int) -> bool:
        """Return whether a checkpoint is on disk; others are recomputed."""
        return number in self._store.numbers

    def state(self, number: int, initial: State | None = None) -> State:
        """Return the state at a checkpoint; a deleted one is recomputed."""
        stored, job = self._store.latest_up_to(number), self.claim.job
        state: State = self._store.read(stored, initial)
        if initial is not None:
            require_fitting(state, initial, f"checkpoint {stored}")
        if stored == number:
            return state
        with torch_threads(self.claim.platform.threads):
            return self.procedure.replay(
                state, job.checkpoint_step(stored), job.checkpoint_step(number), job.rand, job.every
            )


class Response(Document):
    """The index file of a response; the checkpoints are separate files in the same folder.

    Args:
        format: version of the file format.
        claim: the claim's `id`.
        openings: the siblings on the path to the root, by the number of the checkpoint.
    """

    format: Literal[1] = 1
    claim: Digest
    openings: dict[str, list[Digest]] = Field(max_length=claims.MAX_CHECKPOINTS)


def respond(proof: Proof, challenge: Challenge, out: Path) -> None:
    """Write the response to a challenge into a folder, always with the last checkpoint, which has the trained model.

    Raises:
        DataError: if the challenge is for another claim or requests segments that do not exist, or the proof is of
            another training than its procedure.
    """
    job = proof.claim.job
    if challenge.claim != proof.claim.id:
        raise DataError("the challenge is for a different claim than this proof's")
    if not 0 <= min(challenge.parts) <= max(challenge.parts) < job.checkpoints - 1:
        raise DataError(f"the challenge requests segments that do not exist; there are {job.checkpoints - 1}")
    require_same_training(_match_release(proof.procedure, proof.claim), job)
    for path in (out / FILE, *out.glob("*.safetensors")):
        require_no_input(path)
    out.mkdir(parents=True, exist_ok=True)
    for number in sorted({*challenge.checkpoints, job.checkpoints - 1}):
        content = save(dict(proof.state(number)))
        if challenge.seal is not None:
            content = seal(content, bytes.fromhex(challenge.seal), _label(challenge.claim, number))
        write_atomically(out / _checkpoint_file_name(number, challenge.seal is not None), content)
    numbers = sorted({0, job.checkpoints - 1, *challenge.parts, *(segment + 1 for segment in challenge.parts)})
    openings = {str(number): [each.hex() for each in proof.opening(number)] for number in numbers}
    write_document(out / FILE, Response(claim=challenge.claim, openings=openings))


class ReceivedResponse:
    """A response that was received from a worker; its content is untrusted.

    Args:
        folder: the response's folder, as `respond` writes it.
        challenge: the challenge that it answers.
        unsealer: decrypts the response if it is encrypted.

    Raises:
        DataError: if it belongs to another claim, or is encrypted and the key is not that of the challenge.
    """

    def __init__(self, folder: Path, challenge: Challenge, unsealer: Unsealer | None = None) -> None:
        """Read a response's index, checking that the decryption key and the claim match the challenge."""
        self._folder, self._challenge, self._unsealer = folder, challenge, unsealer
        if challenge.seal is not None and (unsealer is None or unsealer.public.hex() != challenge.seal):
            problem = "the key is missing" if unsealer is None else "the key belongs to another challenge"
            raise DataError(f"the response is encrypted, and {problem}", "--key CHALLENGE.key")
        self._index = read_document(folder / FILE, Response, 1 << 28)
        if self._index.claim != challenge.claim:
            raise DataError(f"the response in `{folder}` is for a different claim than the challenge")

    def opening(self, number: int) -> list[bytes]:
        """Return the siblings on the path from a checkpoint's leaf to the root.

        Raises:
            DataError: if the response does not contain them.
        """
        siblings = self._index.openings.get(str(number))
        if siblings is None:
            raise DataError(f"`{self._folder / FILE}` has no Merkle path for checkpoint {number}")
        return [bytes.fromhex(each) for each in siblings]

    def state(self, number: int, initial: State) -> State:
        """Read checkpoint `number`, decrypting it if sealed, and check that its tensors fit `initial`."""
        sealed = self._challenge.seal is not None
        path = self._folder / _checkpoint_file_name(number, sealed)
        if (
            not path.exists()
            and not self._challenge.ends
            and number not in self._challenge.parts
            and self._is_end(number)
        ):
            raise NotRequested(f"checkpoint {number} was not requested")
        state = self._read_encrypted(path, number, initial) if sealed else read_tensors(path, initial)
        require_fitting(state, initial, f"`{path}`")
        return state

    def _is_end(self, number: int) -> bool:
        """Return whether a challenge with `ends` would request a checkpoint."""
        return number == 0 or number - 1 in self._challenge.parts

    def _read_encrypted(self, path: Path, number: int, initial: State) -> dict[str, Tensor]:
        """Read, decrypt and parse an encrypted checkpoint file."""
        assert self._unsealer is not None
        content = read_bounded(path, max_bytes(initial) + SEALED_BYTES, "checkpoint of this training")
        try:
            decrypted = self._unsealer.open(content, _label(self._challenge.claim, number))
        except DataError as error:
            raise DataError(f"`{path}` can't be decrypted: {error.problem}") from error
        return parse_tensors(decrypted, path)


def require_fitting(state: State, initial: State, name: str) -> None:
    """Raise if a state's tensors or size are incompatible with the training run's initial state.

    Raises:
        DataError: naming the tensor.
    """
    problem = mismatch(state, initial)
    if problem is not None:
        raise DataError(f"{name} does not fit this training: {problem}")


def _checkpoint_file_name(number: int, sealed: bool) -> str:
    return f"{number:010d}.{'sealed' if sealed else 'safetensors'}"


def _label(claim: str, number: int) -> bytes:
    """Return the associated data that binds an encrypted checkpoint to its claim and number."""
    return f"checkpoint {number} of {claim}".encode()
