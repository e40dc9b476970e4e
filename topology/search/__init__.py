"""The search for the best plan: groups of devices, their order, their layers, and how plans are compared.

Begin at `site_search`, which chooses the sites. `groups` says which devices may form a stage, and `rings` builds and
compares single rings. `exact` finds the best plan of a small mesh, `pack` builds rings for throughput on a large one,
and `replicas` plans several rings. `topology.solve` calls all this.
"""
