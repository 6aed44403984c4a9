"""Writing a proof during training: checkpoints with their leaves, and at the end the signed claim.

Hashing and writing happen in a background thread, in parallel with the next steps. After a crash, the files on disk are
enough to resume.
"""

from __future__ import annotations

import queue
import threading
from pathlib import Path
from typing import TYPE_CHECKING

from torch import Tensor

from quorate.core.digests import DIGEST_BYTES
from quorate.core.errors import DataError
from quorate.core.files import quote_path, read_bounded
from quorate.core.version import VERSION
from quorate.proofs import claim
from quorate.proofs.claim import Claim, Document, Job, Platform, Version, read_document, write_document
from quorate.proofs.determinism import Determinism
from quorate.proofs.merkle import Merkle
from quorate.proofs.state import State, checkpoint_leaf, digest_of_state
from quorate.proofs.store import CheckpointStore

if TYPE_CHECKING:
    from quorate.core.keys import Signer

LEAVES, CHECKPOINTS, UNFINISHED = "leaves", "checkpoints", "begun.json"
_QUEUE_SIZE = 2  # checkpoints that may wait in memory


class UnfinishedProof(Document):
    """The job and platform of a proof whose training has not finished.

    Args:
        job: the training.
        platform: the determinism class in which it runs.
        quorate: The version that has begun the recording; "" if the recording names none.
    """

    job: Job
    platform: Platform
    quorate: Version = ""


class Recording:
    """Writes the proof of one training run to a folder, storing checkpoints in a background thread.

    Args:
        folder: a new folder, or that of an interrupted recording of the same training.
        job: the training.
        platform: the determinism class of this machine.
        disk_limit, compress: see `CheckpointStore`.

    Raises:
        DataError: if the folder has the proof of another training, or a finished one.
    """

    def __init__(
        self, folder: Path, job: Job, platform: Determinism, disk_limit: int | None = None, compress: bool = False
    ) -> None:
        """Begin or resume an unfinished proof in `folder`, and start the thread that writes checkpoints."""
        self.folder, self.job = folder, job
        begun = read_document(folder / UNFINISHED, UnfinishedProof) if (folder / UNFINISHED).exists() else None
        version = VERSION if begun is None else begun.quorate
        unfinished = UnfinishedProof(job=job, platform=Platform(**vars(platform)), quorate=version)
        if (folder / claim.FILE).exists():
            raise DataError(f"`{folder}` has a finished proof", "name another folder")
        if begun is not None and begun != unfinished:
            raise DataError(
                f"`{folder}` has an unfinished proof of another training, or one from another machine",
                "name another folder, or remove this one",
            )
        self.store = CheckpointStore(folder / CHECKPOINTS, disk_limit, compress)
        folder.mkdir(parents=True, exist_ok=True)
        write_document(folder / UNFINISHED, unfinished)
        self._leaves = _complete_leaves(folder / LEAVES, self.store)
        (folder / LEAVES).write_bytes(b"".join(self._leaves))
        self.done = len(self._leaves)
        """The number of checkpoints that were added."""
        self.store.forget_from(self.done)
        self._queue: queue.Queue[tuple[int, State, bytes] | None] = queue.Queue(_QUEUE_SIZE)
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._write_queued_checkpoints, name="proof", daemon=True)
        self._thread.start()

    def last(self) -> tuple[int, dict[str, Tensor]] | None:
        """Return (steps done, state) of the last checkpoint, from which to resume; None if there is none."""
        return (self.job.checkpoint_step(self.done - 1), self.store.read(self.done - 1)) if self.done else None

    def add(self, state: State, drawn: bytes) -> None:
        """Add the next checkpoint; blocks only if the queue of unwritten ones is full.

        Args:
            state: the checkpoint's state; the recording takes ownership, so it must not be modified afterwards.
            drawn: digest of the random choices until the next checkpoint; see `checkpoint_leaf`.
        """
        self._raise_error()
        self._queue.put((self.done, state, drawn))
        self.done += 1

    def flush(self) -> None:
        """Wait until all checkpoints have been written."""
        self._queue.join()
        self._raise_error()

    def close(self) -> None:
        """Wait until all checkpoints have been written, and end the thread."""
        if self._thread.is_alive():
            self._queue.put(None)
            self._thread.join()
        self._raise_error()

    def _raise_error(self) -> None:
        """Raise `DataError` if the background thread has failed to write a checkpoint."""
        if self._error is not None:
            raise DataError(f"a checkpoint could not be written into `{self.folder}`: {self._error}") from self._error

    def _write_queued_checkpoints(self) -> None:
        """Hash and store queued checkpoints until the recording is closed; runs in the background thread."""
        while (added := self._queue.get()) is not None:
            number, state, drawn = added
            try:
                if self._error is not None:
                    continue
                leaf = checkpoint_leaf(self.job.checkpoint_step(number), digest_of_state(state), drawn)
                self.store.write(number, state, last=number + 1 == self.job.checkpoints)
                with (self.folder / LEAVES).open("ab") as file:
                    file.write(leaf)
                self._leaves.append(leaf)
            except Exception as error:
                self._error = error
            finally:
                self._queue.task_done()


def sign_proof(folder: Path, signer: Signer) -> Claim:
    """Sign and write the claim of a complete recording.

    Raises:
        DataError: if checkpoints are missing, or the proof is already signed.
    """
    if (folder / claim.FILE).exists():
        raise DataError(f"the proof in `{folder}` is finished and signed", f"quorate proof show {quote_path(folder)}")
    unfinished = read_document(folder / UNFINISHED, UnfinishedProof)
    leaves = read_leaves(folder / LEAVES, unfinished.job.checkpoints)
    signed = signed_claim(unfinished.job, unfinished.platform, leaves, signer, unfinished.quorate)
    write_document(folder / claim.FILE, signed)
    (folder / UNFINISHED).unlink()
    return signed


def signed_claim(job: Job, platform: Platform, leaves: list[bytes], signer: Signer, version: str = VERSION) -> Claim:
    """Build and sign the claim for a training run with these leaves, recorded by Quorate `version`."""
    root, worker = Merkle(leaves).root.hex(), signer.public.hex()
    unsigned = Claim(job=job, platform=platform, root=root, worker=worker, signature="0" * 128, quorate=version)
    return unsigned.model_copy(update={"signature": signer.sign(unsigned.signing_payload()).hex()})


def read_leaves(path: Path, count: int) -> list[bytes]:
    """Read the leaves of `count` checkpoints.

    Raises:
        DataError: if there are more or fewer.
    """
    content = read_bounded(path, count * DIGEST_BYTES, f"proof of {count} checkpoints")
    if len(content) != count * DIGEST_BYTES:
        raise DataError(f"`{path}` is truncated: it has {len(content)} bytes, not {count * DIGEST_BYTES}")
    return [content[first : first + DIGEST_BYTES] for first in range(0, len(content), DIGEST_BYTES)]


def _complete_leaves(path: Path, store: CheckpointStore) -> list[bytes]:
    """Return the leaves up to the last stored checkpoint; the training is resumed from there."""
    content = path.read_bytes() if path.exists() else b""
    leaves = [content[first : first + DIGEST_BYTES] for first in range(0, len(content), DIGEST_BYTES)]
    if leaves and len(leaves[-1]) < DIGEST_BYTES:
        leaves.pop()
    stored = [number for number in store.numbers if number < len(leaves)]
    return leaves[: stored[-1] + 1] if stored else []
