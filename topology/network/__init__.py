"""The network model that the planner computes with, made from a snapshot and the constraints.

`network_model` builds it. Its `nodes` are the devices that are `eligible` under the constraints, and its edges are the
`paths` between their sites, either direct or through `relays`.
"""
