"""The format of a recording, which `static/replay.js` reads: one JSON line `[time, topic, document]` per update."""

from typing import Final

#: The topic and the document of the first line, which has the second line's time. Without it a file has format 1.
FORMAT_TOPIC: Final = "format"
FORMAT: Final = 1
