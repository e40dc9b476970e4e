"""Asks whether the same hardware could have done better. It imports nothing of `mesh`, and has its own constants.

`true_state` reads the simulator's devices, workers and links. `ways_back` finds in them the quickest way to serve a
client. `watch` makes the three checks, `waits`, `reloads` and `promises`, which draw on the run's `history`. `excuses`
decides which faults excuse a wait. A check that fails yields a `finding`.

The oracle is frozen: see "The oracle" in docs/contributing.md before you make it judge less.
"""
