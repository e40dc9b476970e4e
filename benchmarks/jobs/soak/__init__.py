"""Steady clients on real peers in two regions, through seeded faults."""
