"""Make proofs with the code of a release, of trainings whose rules or declared settings version 0.3 has changed.

    cd THIS_FOLDER && PYTHONPATH=CHECKOUT_OF_THE_RELEASE python make_samples.py v0_1

The argument is the release's subfolder: v0_1 to v0_8. The recipes are the same for all releases. The claims must
name one determinism class, so set `ATEN_CPU_CAPABILITY=avx2` on a processor with AVX-512.
"""

import shutil
import sys
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from quorate.cli import main


def command(line: str) -> None:
    """Run `quorate` in this process."""
    sys.argv = line.split()
    with suppress(SystemExit):
        main()


def make(release: Path, scratch: Path) -> None:
    """Write a proof of each recipe, with two segments."""
    shutil.rmtree(release, ignore_errors=True)
    command(f"quorate proof key {scratch}/worker.key")
    for recipe in sorted(Path().glob("*.toml")):
        out = scratch / recipe.stem
        command(f"quorate proof record {recipe} --key {scratch}/worker.key --nonce c0ffee --every 2 --out {out}")
        shutil.copytree(out / "proof", release / recipe.stem)


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        make(Path(sys.argv[1]), Path(temporary))
