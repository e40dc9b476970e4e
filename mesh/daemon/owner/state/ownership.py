"""How a site came to own a job, and how much its claim counts against another site's."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass
class Ownership:
    """This site's title to one job. `succession.claims` compares it with those that other sites publish."""

    #: For a job that began at another site: the signed delegations which prove that it is this owner's.
    appointments: tuple[bytes, ...] = ()
    #: The number of its term (`mesh.daemon.jobs.terms`).
    term: int = 0
    #: The lost owner from which this site has taken the job over; else empty.
    taken_from: str = ""
    #: Whether the job was read from the disk and is not deployed yet (`restart.revival`).
    dormant: bool = False
    #: Whether this site has had the job while it reached nobody. Another owner may have served everybody else.
    provisional: bool = False
    #: Whether this site has left the job to another owner.
    yielded: bool = False

    @property
    def is_weak(self) -> bool:
        """Whether this site yields the job to any other that went on with it."""
        return self.dormant or self.provisional
