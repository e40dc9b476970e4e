"""The result of one of the checks of `mesh doctor`."""

from typing import NamedTuple

OK, NOTICE, FAULT = "ok", "notice", "fault"
#: In advice, what follows these words is a command line. It is printed below the table, which would wrap it.
RUN = "run this: "


class Finding(NamedTuple):
    """The result of one check. `state` is OK, NOTICE (works, with a caveat) or FAULT; `advice` is the suggested fix."""

    what: str
    state: str
    found: str
    advice: str = ""
