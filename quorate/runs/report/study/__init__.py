"""The sections of a report that show `study.json`: cohort, coefficients, validation, survival curves and methods.

Figures are inline SVG, which needs no script and prints as it looks.
"""
