"""A play in the format of Tiny Shakespeare."""

from __future__ import annotations

FILE = "shakespeare/tiny_shakespeare.txt"


def write(folder, **spoken: str):
    (folder / "shakespeare").mkdir(exist_ok=True)
    (folder / FILE).write_text("\n".join(f"{name}:\n{text}\n" for name, text in spoken.items()))
    return folder
