"""A signed claim with its job and platform."""

from __future__ import annotations

from quorate.proofs.claim import Job, Platform
from quorate.proofs.recorder import signed_claim
from tests.proofs.loops import SIGNER

JOB = Job(nonce="ab", declared={"lr": 0.1}, data="0" * 64, samples=3, steps=10, every=4)
PLATFORM = Platform(torch="2", machine="x", vectors="AVX2", device="cpu", threads=1)
CLAIM = signed_claim(JOB, PLATFORM, [bytes(32)] * 4, SIGNER)
