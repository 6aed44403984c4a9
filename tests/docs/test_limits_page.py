from pathlib import Path

from quorate.core import limits
from quorate.serving.endpoint import access, http_endpoint
from quorate.serving.language import choices, request
from quorate.serving.tiers.protocol import MAX_SAMPLES
from quorate.sites import monitoring
from quorate.sites.pages import server
from quorate.volunteers.messages import MAX_REQUEST

PAGE = Path(__file__).parents[2] / "docs" / "limits.md"


def size(count):
    shift, unit = next(each for each in ((30, "GiB"), (20, "MiB"), (10, "KiB")) if count % (1 << each[0]) == 0)
    return f"{count >> shift} {unit}"


def test_the_page_states_the_limits_of_the_code():
    text = PAGE.read_text().partition("## Data files")[2]
    rows = [line.strip("| ").split(" | ") for line in text.splitlines() if line.startswith("| ")]
    stated = [limit for what, limit in rows if what not in ("what", "---")]
    assert stated == [
        size(limits.FILE_BYTES),
        f"{size(limits.FREE_EXPANSION)}, or {limits.EXPANSION_RATIO} times the file's size if that is more",
        f"{limits.COLUMNS:,}",
        f"memory, at {limits.CELL_BYTES} bytes for each cell and each row",
        f"{size(limits.FREE_TABLE)}, or {limits.TABLE_RATIO:,} times the file's size if that is more",
        f"within the first {limits.HEADER_CHARACTERS:,} characters",
        size(limits.LINE_BYTES),
        f"{limits.NESTING}",
        f"{size(limits.WORKBOOK_BYTES)}, plus {limits.WORKBOOK_RATIO} times the file's size",
        f"{size(limits.WORKBOOK_BYTES)}, plus {limits.TABLE_RATIO:,} times the file's size",
        f"{limits.WORKBOOK_SECONDS} s, plus {limits.WORKBOOK_SECONDS_PER_MB} s for each MB of the file; five times that"
        " for `.zsav`",
        f"{limits.WORKBOOK_IDLE_SECONDS} s",
        f"{limits.IMAGE_PIXELS:,}",
        f"{size(limits.FILE_BYTES)}, at 4 bytes for each channel of a pixel",
        size(limits.TOML_BYTES),
        *(f"{each:,}" for each in (limits.TOML_KEYS, limits.NESTING, limits.WORKERS, limits.THREADS, limits.LAYERS)),
        f"{limits.MICRO_BATCHES:,}",
        f"{limits.FACTORS:,}",
        f"{limits.REPETITIONS:,}",
        f"{limits.TIMEOUT:,} s",
        f"{limits.SEED:,}",
        f"{limits.WHOLE_NUMBER:,}",
        f"±{limits.LARGEST_FLOAT:.2g}",
        f"at least {limits.SMALLEST_FLOAT:.2g}",
        "memory, at twice their size",
        *(f"{each:,}" for each in (limits.SHEET_ROWS, limits.SHEET_COLUMNS, limits.SHEET_CHARACTERS)),
        size(http_endpoint.MAX_BODY),
        f"{http_endpoint._CONNECTIONS}",
        "its context",
        f"{request.MOST_TOKENS:,}",
        f"{request.MOST_PER_PROMPT}; {choices.MOST_CHOICES:,}",
        f"{request.MOST_LOGPROBS}",
        f"{access._LONGEST_KEY:,}",
        f"{MAX_SAMPLES:,}",
        size(server._FORM_BYTES),
        f"{server._CONNECTIONS}",
        f"{monitoring._CONNECTIONS}",
        size(MAX_REQUEST),
    ]
