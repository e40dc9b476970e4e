"""The messages of the release before this one are read whole, and are written with the same bytes."""

import json
from pathlib import Path

import pytest
from messages import samples

from simulations.drills.earlier import PREVIOUS_RELEASE

PINNED = json.loads((Path(__file__).parent / PREVIOUS_RELEASE / "messages.json").read_text())
SAMPLES = samples()
#: These have fields that the earlier release skips.
GROWN = {"pipe 2", "peers 4", "succession 0"}


@pytest.mark.parametrize("name", PINNED)
def test_a_message_is_read_whole_and_written_as_it_was(name):
    message, written, read = SAMPLES[name]
    assert read(bytes.fromhex(PINNED[name])) == read(written) == message
    assert written.hex() == PINNED[name] or name in GROWN
