"""How this peer reaches others, whatever address they announce."""

from types import SimpleNamespace

from mesh.app.reaching import PeerDialer
from mesh.config import load


async def test_a_site_whose_address_can_be_no_name_does_not_count_as_gone():
    reaching = PeerDialer(load({}, env={}), None)
    reaching.begin(SimpleNamespace(switch_to=lambda site: None, own_address=lambda site: "a..b:7700"))
    assert not await reaching.refuses("other")
