"""What is written while a simulation runs: its trace, and a recording for the page."""
