"""Whether `quorate check` and the diagnosis of a report tell the truth."""
