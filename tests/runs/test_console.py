import io

from rich.live import Live
from rich.table import Table
from rich.text import Text

from quorate.runs.console import TextConsole


def terminal():
    return TextConsole(file=io.StringIO(), force_terminal=True, color_system="standard", width=200, _environ={})


def test_strings_and_texts_are_neither_markup_nor_terminal_codes():
    console, table = terminal(), Table("[/x]\x1b[2J", box=None, header_style="")
    table.add_row("[link=x]a[/link] :smile: \x9b")
    table.add_row(Text("b\x1b]0;\u202e"))
    console.print(table, "c\r\x1b")
    shown = [line.strip() for line in console.file.getvalue().splitlines()]
    assert shown == [r"[/x]\x1b[2J", r"[link=x]a[/link] :smile: \x9b", r"b\x1b]0;\u202e", r"c\r\x1b"]


def test_styles_and_live_displays_still_control_the_terminal():
    console = terminal()
    with Live("first", console=console, auto_refresh=False, redirect_stdout=False, redirect_stderr=False) as live:
        live.refresh()
        console.print("best", style="green")
    shown = console.file.getvalue()
    assert "\x1b[32mbest\x1b[0m" in shown
    assert "\x1b[2K" in shown
    assert r"\x1b" not in shown
