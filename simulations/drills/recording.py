"""Records the event stream of a site's web page during a drill. `Open` on the page of any peer replays it."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import IO, Any

from mesh.daemon.dashboard.recordings import FORMAT, FORMAT_TOPIC
from mesh.protocol.job_states import ENDED

#: The page gets an event every second. After this long without one, its peer counts as lost.
SILENT_S = 3.0
#: How long to keep recording at the end, so that the last changes reach the page.
EVENTS_S = 1.5


@contextmanager
def recording(pages: Sequence[str], path: Path) -> Iterator[None]:
    """Record the data of the peers' web page to `path`, one JSON document a line, until the block ends.

    `pages` are the addresses of the sites' HTTP ports. The first that answers is followed, and another after its loss.
    """
    over = threading.Event()
    with path.open("w", encoding="utf-8") as file:
        thread = threading.Thread(target=_record, args=(pages, file, over))
        thread.start()
        try:
            yield
        finally:
            time.sleep(EVENTS_S)
            over.set()
            thread.join()


def _record(pages: Sequence[str], file: IO[str], over: threading.Event) -> None:
    while not over.is_set():
        for page in pages:
            try:
                _follow(page, file, over)
            except OSError, HTTPException:
                over.wait(SILENT_S / 10)


def _follow(page: str, file: IO[str], over: threading.Event) -> None:
    """Record the event stream of one peer's web page. Raises OSError or HTTPException when the peer is lost."""
    connection = HTTPConnection(page, timeout=SILENT_S)
    epochs: dict[str, int] = {}
    try:
        connection.request("GET", "/page/live")
        answer, topic = connection.getresponse(), ""
        while not over.is_set():
            if not (line := answer.readline()):
                raise ConnectionError(f"{page} is gone")
            name, _, text = line.decode().rstrip("\n").partition(": ")
            if name == "event":
                topic = text
            elif name == "data":
                document = json.loads(text)
                _write(file, topic, document)
                for job in document if topic == "jobs" else ():
                    if job["state"] not in ENDED and epochs.get(job["job"]) != job["epoch"] > 0:
                        epochs[job["job"]] = job["epoch"]
                        _write(file, "detail", [job["job"], _job(page, job["job"])])
    finally:
        connection.close()


def _job(page: str, job: str) -> Any:
    """Fetch a job's details from a peer's HTTP port, as the peer's web page does."""
    connection = HTTPConnection(page, timeout=SILENT_S)
    try:
        connection.request("GET", f"/page/jobs/{job}")
        answer = connection.getresponse()
        if answer.status != HTTPStatus.OK:
            raise ConnectionError(f"{page} does not know {job}")
        return json.loads(answer.read())
    finally:
        connection.close()


def _write(file: IO[str], topic: str, document: Any) -> None:
    now = time.time()
    if file.seekable() and not file.tell():
        file.write(json.dumps([now, FORMAT_TOPIC, FORMAT]) + "\n")
    file.write(json.dumps([now, topic, document]) + "\n")
