"""Serves requests at the first site of a ring. `server` is the module to read first."""
