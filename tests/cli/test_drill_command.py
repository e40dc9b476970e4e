"""`mesh drill`: what it refuses before anything is started or killed."""

import pytest

from mesh.cli import main


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (("nothing",), "no drill is named 'nothing'"),
        (("kill-two", "--sites", "2"), "a ring of 3 sites and 0 standbys take more"),
        (("partition", "--loopback"), "no links that a drill could harm"),
        (("kill",), "go together"),
        (("kill-stage", "--site", "berlin"), "go together"),
        (("kill", "--site", "atlantis"), "no such site is alive"),
        (("kill", "--site", "berlin"), "say so with --yes-kill berlin"),
        (("kill", "--site", "berlin", "--yes-kill", "oslo"), "nothing was killed: 'oslo' is not 'berlin'"),
        (("kill", "--site", "berlin", "--whole-site", "--yes-kill", "berlin"), "ask another one, with --peer"),
    ],
)
def test_a_drill_that_cannot_be_is_refused_in_one_line(peer, capsys, arguments, says):
    assert main(["drill", "run", *arguments]) != 0
    out, err = capsys.readouterr()
    assert out == "" and says in err and err.count("\n") == 1
