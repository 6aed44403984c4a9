"""Language models are served with OpenAI's API, and are split across machines between their blocks."""

from __future__ import annotations

from quorate.serving.language.machines import running as running
from quorate.serving.language.placement import placed as placed
