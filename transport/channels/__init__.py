"""Channels: typed, encrypted messages in order over the pipe of any backend, and how both ends open one.

One end calls `connect`, the other `accept`, and both get a `channel`. `heartbeats` and `stalls` detect a dead
neighbour. Data moves only while somebody polls: `pump` does that while a thread computes, and `trio_shell` under trio.
"""
