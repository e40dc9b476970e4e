"""The recorded greedy answers of the real small model."""

from pathlib import Path

GOLDEN = Path(__file__).with_name("smollm2_greedy.json")
GGUF_GOLDEN = Path(__file__).with_name("smollm2_q4_1_greedy.json")
