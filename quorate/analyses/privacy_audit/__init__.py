"""The privacy audit of a recipe: attacks on what each party of a run sees, and proposed countermeasures."""
