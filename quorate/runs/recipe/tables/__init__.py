"""Builders for recipe tables that need more than a component and its settings: one file per table, of the same name.

Each file defines a function `(recipe, table) -> component`; all other tables are built by `quorate.core.registry`.
[study] has no component, so `check_study` only checks it.
"""
