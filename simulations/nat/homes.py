"""A hub and two homes behind routers."""

from __future__ import annotations

from simulations.nat.internet import Internet, InternetAccess
from simulations.nat.typed import TypedFleet

HUB, ADA, KIM = "hub", "ada", "kim"


class Homes(TypedFleet):
    """A public machine, and two machines that each have a router."""

    def __init__(self, internet: Internet) -> None:
        hub = internet.machine()
        super().__init__(
            internet, {HUB: hub} | {home: internet.machine(InternetAccess.PORT_RESTRICTED) for home in (ADA, KIM)}
        )

    def set_up(self, device: str) -> None:
        """Type the README's commands. Each home lends one `device`. Raises DrillError."""
        self.create_cluster("--device", "none")
        for home in ADA, KIM:
            self.type(home, "join", self.invite(home), "--device", device)
