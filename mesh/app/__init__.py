"""Assembles the daemon from its components, and runs it."""
