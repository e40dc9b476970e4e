"""Disks and lines for simulated sites, so that weights take their time to travel."""
