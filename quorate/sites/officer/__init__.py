"""Pages for a site's data protection officer: on a training, on a year, and on a withdrawn consent."""
