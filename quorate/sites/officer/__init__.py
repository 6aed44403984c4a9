"""Report pages for a site's data protection officer: on a training run, a year, or a withdrawn consent."""
