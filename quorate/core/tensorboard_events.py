"""Write scalar metrics as TensorBoard events, synchronously in the calling thread.

`tensorboardX.SummaryWriter` passes events to two background threads. An exception during that, such as Ctrl-C, can
leave it in a state in which closing it hangs forever.
"""

from __future__ import annotations

import socket
import time
from pathlib import Path


class TensorBoardEvents:
    """Writes scalar metrics by step to a TensorBoard event file.

    Args:
        folder: the folder of the event files.
        after: the step from which a run resumes; TensorBoard hides later steps of earlier files.
    """

    def __init__(self, folder: Path, after: int) -> None:
        """Create an event file; for a resumed run, make TensorBoard discard old events after step `after`."""
        from tensorboardX.proto.event_pb2 import Event, SessionLog
        from tensorboardX.record_writer import RecordWriter

        resumed = after or any(folder.glob("events.*"))  # of an attempt that ended before its first checkpoint
        folder.mkdir(parents=True, exist_ok=True)
        now = time.time()
        self._file = RecordWriter(str(folder / f"events.out.tfevents.{int(now)}.{socket.gethostname()}"))
        self._file.write(Event(wall_time=now, file_version="brain.Event:2").SerializeToString())
        if resumed:
            start = SessionLog(status=SessionLog.START)
            self._file.write(Event(wall_time=now, step=after + 1, session_log=start).SerializeToString())

    def write(self, step: int, values: dict[str, float]) -> None:
        """Write the scalar metrics of one step."""
        from tensorboardX.proto.event_pb2 import Event
        from tensorboardX.summary import scalar

        for name, value in values.items():
            event = Event(wall_time=time.time(), step=step, summary=scalar(name, value))
            self._file.write(event.SerializeToString())
        self._file.flush()

    def close(self) -> None:
        """Close the file."""
        self._file.close()
