"""The messages of the releases that mix with this one are read whole, and are written with the same bytes."""

import json
from pathlib import Path

import pytest

from simulations.drills.earlier import PREVIOUS_RELEASE
from tests.support.releases.messages import samples

#: By release, the messages with fields that it skips.
GROWN = {
    "668d916b": {"succession 0", "pipe 5", "peers 1"},
    "e5b12e31": {"succession 0", "pipe 5", "peers 1"},
    "628a1d87": {"succession 0", "peers 1"},
    PREVIOUS_RELEASE: {"peers 1"},
}
PINNED = {release: json.loads((Path(__file__).parent / release / "messages.json").read_text()) for release in GROWN}
SAMPLES = samples()


@pytest.mark.parametrize(("release", "name"), [(release, name) for release in PINNED for name in PINNED[release]])
def test_a_message_is_read_whole_and_written_as_it_was(release, name):
    message, written, read = SAMPLES[name]
    assert read(bytes.fromhex(PINNED[release][name])) == read(written) == message
    assert written.hex() == PINNED[release][name] or name in GROWN[release]
