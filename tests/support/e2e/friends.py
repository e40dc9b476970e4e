"""A fleet with identities, as the README sets it up."""

import time

from simulations.processes import Fleet

WAIT_S = 120


class Friends(Fleet):
    """A cluster with identities on loopback."""

    def start(self, site):
        if self.token is None:
            self._make_cluster()
        super().start(site)


def until(is_true):
    deadline = time.monotonic() + WAIT_S
    while not is_true():
        assert time.monotonic() < deadline
        time.sleep(0.2)
