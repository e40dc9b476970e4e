"""Pauses after a refusal end with the caller's patience, and a batch's window follows what its peer takes."""

from random import Random

from mesh.client.backoff import HOLD_S, LONGEST_PAUSE_S, Backoff, Window
from mesh.errors import PeerBusy, QuotaExceeded

BUSY = PeerBusy("later")


def room(window, now):
    return len(list(iter(lambda: window.take(now), False)))


def test_pauses_grow_and_end_with_the_patience():
    backoff, pauses = Backoff(30, Random(0)), []
    while (pause_s := backoff.pause_s(BUSY, sum(pauses))) is not None:
        pauses.append(pause_s)
    assert pauses[0] < 0.1 and max(pauses) <= LONGEST_PAUSE_S and 30 - LONGEST_PAUSE_S <= sum(pauses) <= 30
    assert len(set(pauses)) == len(pauses)


def test_a_window_narrows_to_what_was_taken_and_widens_again():
    window = Window(8, 30, Random(0))
    assert room(window, 0) == 8
    assert all(window.note_refusal(BUSY, 0) for _ in range(6))
    assert room(window, 0) == 0
    window.note_end(0)
    assert room(window, 0) == 1
    for _ in range(20):
        window.note_end(HOLD_S)
        room(window, HOLD_S)
    for _ in range(8):
        window.note_end(HOLD_S)
    assert room(window, HOLD_S) == 8


def test_a_window_stays_shut_for_the_time_that_the_peer_names():
    window = Window(8, 30, Random(0))
    room(window, 0)
    assert window.note_refusal(QuotaExceeded("soon", retry_after_s=5), 0)
    window.note_end(1)
    assert room(window, 4.9) == 0 < room(window, 5)
    assert not window.note_refusal(QuotaExceeded("late", retry_after_s=31), 5)
