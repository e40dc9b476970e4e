"""Carries out what `decision.decide` says: `reconciler` asks it, and `runner` runs the epochs of one ring."""
