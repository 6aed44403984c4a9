"""A federation client's durable state, in one folder per run; a crash at any point loses no accepted reply."""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Mapping
from pathlib import Path

from pydantic import ValidationError

from quorate.core.jsonl import append_line
from quorate.core.trees import Tree, flatten
from quorate.engines.grpc.broadcast import ChunkCache
from quorate.engines.grpc.protocol import ReplyHeader
from quorate.network.serialization import Blob, load_tree, save_blob, save_tree, sync_file


class ClientStore:
    """A client's state in one run, on its disk: its memory, and a reply that the server has not settled yet.

    The memory after a round is stored next to the reply. When the server accepts the reply, that memory replaces the
    client's, in one rename: after a crash before that, the reply is sent again; after it, nothing is left to do. A
    commitment to each accepted reply stays in `said.jsonl` (`quorate/proofs/commitments.py`).

    Files:
        memory.safetensors: the client's memory, such as its personal layers.
        reply, offer.json, after.safetensors, line.json: an unsettled reply: its tensors, its header, the memory after
            it, and the commitment to it.
        said.jsonl: records of all accepted replies; see `quorate.proofs.commitments.AcceptedReply`.
        chunks/: received pieces of a request that is not complete.
        secrets/: secrets of secure aggregation.
        model/: the trained model, as the folder of a run.
        end.json: the metrics of the final model, once the client knows that the run is finished.

    Args:
        folder: the state folder, created if it is missing; no other process may use it.
    """

    def __init__(self, folder: Path) -> None:
        """Set the paths of a client's state files in `folder`, and create its chunk cache."""
        self.folder = folder
        self._memory, self._next_memory = folder / "memory.safetensors", folder / "after.safetensors"
        self._header, self.content = folder / "offer.json", folder / "reply"
        self._commitment, self._commitments = folder / "line.json", folder / "said.jsonl"
        self._end = folder / "end.json"
        self.chunks = ChunkCache(folder / "chunks")

    def memory(self) -> Tree:
        """Return the state that the client keeps between rounds; {} at first.

        Raises:
            RunError: if its file is damaged.
        """
        return load_tree(self._memory) if self._memory.exists() else {}

    def save_reply(self, header: ReplyHeader, blob: Blob, next_memory: Tree, commitment: str | None = None) -> None:
        """Store a finished reply, with the state that replaces the client's when it is accepted.

        Args:
            blob: the reply's tensors.
            next_memory: the client's state after this round.
            commitment: the commitment to the reply, as one line of JSON.
        """
        self.drop_reply()
        if commitment is not None:
            replace_file(self._commitment, f"{commitment}\n".encode())
        save_blob(self.content, blob)
        replace_file(self._header, header.model_dump_json().encode())
        durable = bool(flatten(next_memory))
        if durable:  # a damaged reply is dropped with its memory, though the server may have accepted it
            sync_file(self.content)
            sync_file(self._header)
        save_tree(self._next_memory, next_memory, durable=durable)

    def reply(self) -> ReplyHeader | None:
        """Return the header of the stored reply, whose tensors are in the file `content`; None if there is no reply.

        A damaged reply is dropped.
        """
        if not self._next_memory.exists():
            return None
        try:
            header = ReplyHeader.model_validate_json(self._header.read_bytes())
            with self.content.open("rb") as file:
                intact = hashlib.file_digest(file, "sha256").hexdigest() == header.sha256
        except (OSError, ValidationError):
            intact = False
        if not intact:
            self.drop_reply()
            return None
        return header

    def commit_reply(self) -> None:
        """Apply the stored reply once it is accepted: log its commitment, and adopt the client state saved with it."""
        if self._next_memory.exists():
            if self._commitment.exists():  # after a crash, the line may be written twice
                text = self._commitment.read_text("utf-8", "replace").removesuffix("\n")
                if text:  # a power failure can leave the file empty
                    append_line(self._commitments, text, drop_torn=True)
            os.replace(self._next_memory, self._memory)
        self.drop_reply()

    def drop_reply(self) -> None:
        """Delete the stored reply and the client state saved with it."""
        for path in (self._next_memory, self._header, self.content, self._commitment):
            path.unlink(missing_ok=True)

    def mark_run_finished(self, measures: Mapping[str, float | None]) -> None:
        """Record that the run is finished by writing its final metrics to `end.json`."""
        replace_file(self._end, json.dumps(dict(measures)).encode())

    @staticmethod
    def last_is_finished(folder: Path) -> bool | None:
        """Return whether the most recent run with a state in `folder` has finished; None if there is no run."""
        states = [path.parent for path in folder.glob("*/chunks")]
        return (max(states, key=lambda state: state.stat().st_mtime) / "end.json").exists() if states else None


def replace_file(path: Path, content: bytes | memoryview) -> None:
    """Write a file atomically, but without waiting for the disk: after a power failure it may be damaged."""
    temporary = path.with_name(f".{path.name}.part")
    temporary.write_bytes(content)
    os.replace(temporary, path)
