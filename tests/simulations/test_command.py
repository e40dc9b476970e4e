"""`python -m simulations` says in one line what it cannot do."""

import sys
from pathlib import Path

import pytest

from mesh.errors import ConfigError
from simulations.__main__ import main
from simulations.peers.records.output import lines_to


@pytest.mark.parametrize(
    "wrong",
    [
        "--seeds 5",
        "--seeds 7:7",
        "--sites 1",
        "--seconds nan",
        "--processes 0",
        "--tokens 3",
        "--trace a",
        "--record a",
    ],
)
def test_an_option_that_cannot_be_met_is_named(wrong, monkeypatch, capsys):
    monkeypatch.setenv("PYTHONHASHSEED", "0")
    monkeypatch.setattr(sys, "argv", ["simulations", "--seeds", "0:1", *wrong.split()])
    with pytest.raises(SystemExit, match="2"):
        main()
    assert f"{wrong.split()[0]}: " in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs Linux's /dev/full")
@pytest.mark.parametrize("lines", [1, 100_000])
def test_a_full_disk_is_reported_after_the_run_and_not_to_a_simulated_peer(lines):
    written = 0
    with (
        pytest.raises(ConfigError, match="--trace /dev/full: No space left"),
        lines_to(Path("/dev/full"), "--trace") as write,
    ):
        for _ in range(lines):
            write("a line")
            written += 1
    assert written == lines


def test_a_file_that_cannot_be_made_is_reported_before_the_run(tmp_path):
    with pytest.raises(ConfigError, match=r"--record .*: No such file"), lines_to(tmp_path / "no" / "a", "--record"):
        pytest.fail("the run began")
