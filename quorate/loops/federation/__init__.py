"""Local steps for users' own loops, as rounds of a federation whose server has none of their code."""
