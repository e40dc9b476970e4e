"""Turns what a user types for a model into the name that a peer opens.

`reference` parses a name, and `rules` decides what it means. The candidates come from `folders`, `hub_cache`, the
`catalog` and gossip, and a `fingerprint` tells models of one name apart.
"""
