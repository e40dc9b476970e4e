"""The parts of an `OwnedJob`. They do no I/O, and know neither the job nor each other."""
