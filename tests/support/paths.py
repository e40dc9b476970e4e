"""Where tests find the checkout, the models of `make setup`, and the programs that they run."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SUPPORT = ROOT / "tests" / "support"
#: The real small model, as safetensors.
SMOLLM = ROOT / ".models" / "SmolLM2-135M-Instruct"
PROGRAMS = SUPPORT / "training"
