"""`python -m mesh.engines.node RANK` runs a cluster node. Manifests name this path, so it stays."""

import sys

from mesh.launchers.node import main

if __name__ == "__main__":
    sys.exit(main())
