"""Describes what a model computes by a trial on placeholders, so that workers can compare their models."""
