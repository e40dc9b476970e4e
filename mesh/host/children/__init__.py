"""Child processes of the daemon: their pipes, calls to them, and whether they are alive."""
