"""`quorate check --machines`: times a transformer alone, with DDP and with Quorate, and saves and resumes it."""
