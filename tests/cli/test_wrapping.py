"""Nothing breaks inside a figure or a command, however narrow the terminal is."""

import pytest

from mesh.cli.tables import say, table

COMMAND = "`pip install --force-reinstall 'isthmus[ucx]'`"
WHOLE = ("14..23", "0..49154", "872.5 MiB", "18.9 tokens/s", "41.0 GFLOP/s", "日本語の名前", "-c context=N", COMMAND)


@pytest.mark.parametrize("columns", [30, 80, 100, 200])
def test_tables_and_lines_keep_figures_and_commands_whole(columns, capsys, terminal):
    terminal(columns)
    row = [*WHOLE[:-1], f"the library is missing, so run {COMMAND} and start the peer again"]
    for show in (
        lambda: table(list("abcdefgh"), [row]),
        lambda: table(["a", "b"], [row[-2:]]),
        lambda: say(" ".join(row)),
    ):
        show()
        out = capsys.readouterr().out
        assert COMMAND in out and all(word in out for word in row[-1].split()) and WHOLE[-2] in out
        assert all(len(line) <= columns or line.strip() == COMMAND for line in out.splitlines())
    table(list("abcdefgh"), [row])
    say(" ".join(row))
    out = capsys.readouterr().out
    assert [out.count(piece) for piece in WHOLE] == [2] * len(WHOLE)
