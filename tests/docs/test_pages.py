"""How `pages.py` reads what a reader types."""

from __future__ import annotations

import pytest

from tests.docs.pages import Command, File, commands, session


@pytest.mark.integration
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("quorate list  # it's a comment\n\n# another\nls", ["quorate list", "ls"]),
        ("cd run && ls; pwd", ["cd run", "ls", "pwd"]),
        ("a --one \\\n    --two  # both\n", ["a --one --two"]),
        ("""echo 'a && b; # c' "d; e" $(f; g) 2>&1 &""", ["""echo 'a && b; # c' "d; e" $(f; g) 2>&1 &"""]),
        ("cat > x <<END\n# a; b\nEND\nls", ["cat > x <<END\n# a; b\nEND", "ls"]),
        ("for i in 1 2; do\n  echo $i\ndone", ["for i in 1 2; do\n  echo $i\ndone"]),
    ],
)
def test_a_script_is_split_as_a_shell_reads_it(text, expected):
    assert [each.text for each in commands(text)] == expected


@pytest.mark.integration
def test_a_command_without_an_end_is_an_error_with_its_line():
    with pytest.raises(ValueError, match="line 7: the command has no end"):
        list(commands("ls\necho 'a\n", 6))


PAGE = """\
# Title

1. In a list:

   ```sh
   quorate run recipe.toml
   ```

   ```
   error: there is no recipe
   ```

```toml
# sub/recipe.toml
seed = 1
```

```toml
# a table, and no file
[task]
```

```console
$ quorate proof nonce
0aea248c
$ ls
```

## Another subject

```
a table
```
"""


def test_a_page_is_a_session_of_commands_with_their_output_and_files():
    assert session(PAGE) == [
        Command(6, "quorate run recipe.toml", "error: there is no recipe\n"),
        File(14, "sub/recipe.toml", "# sub/recipe.toml\nseed = 1\n"),
        Command(24, "quorate proof nonce", "0aea248c\n"),
        Command(26, "ls", ""),
    ]
    assert session(PAGE)[0].fails
