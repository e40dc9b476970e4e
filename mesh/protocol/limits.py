"""Sizes on which the daemon and its workers agree."""

from typing import Final

#: A request is admitted only if the KV cache has space for this many further tokens of it and of each running request.
#: A request that is preempted soon after its admission costs its prefill twice.
HEADROOM: Final = 128
#: The shortest prefill chunk, in tokens. Weights are read once a chunk, so a shorter one takes a CPU hardly less time.
SHORTEST_CHUNK: Final = 16
#: The maximum size of a training program's source file.
MAX_PROGRAM_BYTES: Final = 1 << 20
#: The largest delay between two sites.
MAX_DELAY_S = 60.0
#: The most memory that a device may have. Gossip applies the same limit.
MAX_BYTES = 1 << 46
#: Tokens of one request. The longest context of a published model is ten million.
MAX_TOKENS = 1 << 24
#: The most images in one request, as in Anthropic's API.
MAX_IMAGES: Final = 100
#: The most bytes of one request's image files. With its tokens they fit into one message between peers.
MAX_IMAGE_BYTES: Final = 6 << 20
