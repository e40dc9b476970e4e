"""`mesh rm` takes a model or the prefix cache."""

import pytest

from mesh.cli import main


@pytest.mark.parametrize("words", [[], ["smollm2", "--prefix-cache"]])
def test_neither_or_both_is_a_usage_error_of_one_line(words, capsys):
    assert main(["rm", *words]) == 2
    assert capsys.readouterr().err == "error: give either a MODEL or --prefix-cache\n"
