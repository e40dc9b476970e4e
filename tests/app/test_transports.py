"""Which transports workers offer, and between which sites frames go unencrypted."""

from types import SimpleNamespace

import pytest

from mesh.app.members import backends, trusts_fabric
from mesh.config import load


@pytest.mark.parametrize(
    ("transport", "rdma", "offered"),
    [("auto", True, ("ucx", "tcp")), ("auto", False, ("tcp",)), ("tcp", True, ("tcp",))],
)
def test_a_machine_with_rdma_offers_ucx_also_without_accelerators(transport, rdma, offered):
    assert backends(load({"transport": transport}, {}), [], rdma=rdma) == offered


def test_a_fabric_is_trusted_only_if_both_sites_say_so():
    config = load({"site": "a"}, {"MESH_TRUSTED_FABRIC": "b,c,e"})
    published = {"b": {"trusted_fabric": ["a"]}, "c": {}, "d": {"trusted_fabric": ["a"]}, "e": {"trusted_fabric": "a"}}
    gossip = SimpleNamespace(entries=lambda key: published)
    assert [site for site in "bcdef" if trusts_fabric(config, gossip, site)] == ["b"]
