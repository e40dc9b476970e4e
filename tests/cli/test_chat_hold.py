"""A chat that is left open does not keep its model loaded."""

import threading

from mesh.cli.models import chat_hold
from mesh.cli.models.chat_hold import ChatHold


def test_a_chat_releases_its_model_during_a_pause_and_submits_it_for_the_next_message(monkeypatch):
    released, gone = [], threading.Event()
    hold = ChatHold("first", acquire=lambda: "second", release=lambda job: (released.append(job), gone.set()))

    def typed():
        yield "at once"
        assert gone.wait(60)
        yield "after a pause"

    messages = hold.waiting_for(typed())
    assert (next(messages), hold.job(), released) == ("at once", "first", [])
    monkeypatch.setattr(chat_hold, "HOLD_S", 0.0)
    assert (next(messages), hold.job(), released) == ("after a pause", "second", ["first"])
    hold.release()
    hold.release()
    assert released == ["first", "second"]
