"""Compares what a device computes with what a CPU does: when a model first loads there, and for `mesh verify`."""
