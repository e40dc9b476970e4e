"""Seeds of whole peers: `python -m simulations`.

A seed draws the content of a scenario file: `meshes` as users have them, or a `toy`, each with `faults`. `run` plays it
as `mesh drill run` would, and writes the file if an invariant breaks.
"""
