"""Drills of a scenario file: `mesh drill run FILE`.

`command` plays the file in `virtual` time or on `real` peers. Both record the same `observations`, from which `figures`
and `outcomes` are computed for the `report`. `advice` explains an expectation that has failed.
"""
