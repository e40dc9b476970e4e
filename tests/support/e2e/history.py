"""Which earlier releases this copy of the source has."""

import subprocess
from pathlib import Path


def in_history(commit):
    asked = ["git", "-C", Path(__file__).parent, "cat-file", "-e", f"{commit}^{{commit}}"]
    return subprocess.run(asked, capture_output=True, check=False).returncode == 0
