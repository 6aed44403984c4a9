"""The lines that `quorate check` prints on a recipe."""

from quorate.runs.forecast import check_run


def summary(recipe, data=None):
    """Return the (label, text) lines, or raise the refusal."""
    checked = check_run(recipe, data)
    if checked.refusal is not None:
        raise checked.refusal
    return checked.describe()
