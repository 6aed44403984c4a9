"""`quorate.split_work`: passes over a loader or a range, which end when the workers together have done their work."""
