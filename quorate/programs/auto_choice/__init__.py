"""How the program `auto` measures its machines, chooses a strategy and changes it."""
