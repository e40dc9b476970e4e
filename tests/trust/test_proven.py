"""Who is at an address is found out by one look that all share, and not again and again."""

import time

import pytest
import trio
import trio.testing

from mesh.daemon.trust.cluster import Cluster
from mesh.daemon.trust.proven import FIRST_S, LONGEST_S, STALLED_S, STRANGER_S, VerifiedAddresses
from mesh.daemon.trust.rejoin import rejoin
from mesh.errors import PeerUnreachable
from mesh.gossip.membership.absent import KnownSite
from mesh.identity.authority.authority import Authority
from mesh.identity.invitation import Invitation
from mesh.identity.site import Joiner
from mesh.rpc.diagnosis import Diagnosis, Responder

NOW = time.time()
pytestmark = pytest.mark.usefixtures("present")
AT, ELSEWHERE = "192.0.2.1:7700", "192.0.2.2:22"


@pytest.fixture(name="world")
def _world(tmp_path):
    """What `ams` finds: `there` is address -> what answers, `looks` the addresses that were looked at."""

    class World:
        identity = Authority.create_cluster(tmp_path / "ams", "demo", "ams", NOW)
        authority = Authority.load(tmp_path / "ams")
        clock = trio.testing.MockClock()

        def __init__(self):
            self.there, self.looks = {}, []
            self.proven = VerifiedAddresses(self.identity, wall=lambda: NOW, look=self.look)

        def member(self, site):
            joining = Joiner(
                tmp_path / f"{site}{len(self.looks)}",
                Invitation.parse(self.authority.invite(NOW, [AT], site=site)),
                site,
            )
            return joining.finish(self.authority.redeem(joining.request, NOW), NOW)

        def look(self, address):
            self.looks.append(address)
            return self.there.get(address, Diagnosis(Responder.REFUSED))

        def run(self, work):
            trio.run(work, clock=self.clock)

    return World()


def shown(identity):
    return Diagnosis(Responder.TLS, identity.certificate.der)


def test_all_who_call_a_site_share_one_look(world):
    world.there[AT] = shown(world.member("fra"))

    async def main():
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(world.proven.check, "fra", AT)
        await world.proven.check("fra", AT)

    world.run(main)
    assert world.looks == [AT]


def test_a_site_that_joins_again_at_the_address_of_a_key_that_was_revoked_is_found_at_once(world):
    former = world.member("fra")
    world.there[AT] = shown(former)
    world.identity.directory.set_revoked([former.certificate.fingerprint])

    async def main():
        with pytest.raises(PeerUnreachable, match="revoked"):
            await world.proven.check("fra", AT)
        world.authority.revoke("fra", NOW)
        world.there[AT] = shown(world.member("fra"))
        world.clock.jump(FIRST_S)
        await world.proven.check("fra", AT)

    world.run(main)


@pytest.mark.parametrize("answer", [Diagnosis(Responder.PLAIN), Diagnosis(Responder.TLS, b"another's certificate")])
def test_a_stranger_that_a_member_advertised_is_looked_at_once_an_hour(world, answer):
    world.there[ELSEWHERE] = answer

    async def main():
        for _ in range(int(STRANGER_S) - 1):
            with pytest.raises(PeerUnreachable, match=ELSEWHERE):
                await world.proven.check("eve", ELSEWHERE)
            world.clock.jump(1.0)

    world.run(main)
    assert world.looks == [ELSEWHERE]


@pytest.mark.parametrize(("answer", "pause_s"), [(Responder.CLOSED, FIRST_S), (Responder.STALLED, STALLED_S)])
def test_a_site_that_died_or_froze_during_the_handshake_is_no_stranger(world, answer, pause_s):
    world.there[AT] = Diagnosis(answer)

    async def main():
        with pytest.raises(PeerUnreachable):
            await world.proven.check("fra", AT)
        world.there[AT] = shown(world.member("fra"))
        world.clock.jump(pause_s)
        await world.proven.check("fra", AT)

    world.run(main)
    assert world.looks == [AT, AT]


def test_an_address_of_another_member_is_not_the_sites(world):
    world.there[AT] = shown(world.member("fra"))

    async def main():
        with pytest.raises(PeerUnreachable, match="belongs to fra and not to eve"):
            await world.proven.check("eve", AT)

    world.run(main)


def test_a_site_that_is_not_up_yet_is_looked_for_less_and_less_often_and_found(world):
    async def main():
        for _ in range(600):
            with pytest.raises(PeerUnreachable):
                await world.proven.check("fra", AT)
            world.clock.jump(1.0)
        assert len(world.looks) < 12
        world.there[AT] = shown(world.member("fra"))
        world.clock.jump(LONGEST_S)
        await world.proven.check("fra", AT)

    world.run(main)


def test_a_member_cannot_have_the_ports_of_a_machine_tried(world):
    async def main():
        for port in range(1, 1000):
            with pytest.raises(PeerUnreachable):
                await world.proven.check("eve", f"192.0.2.2:{port}")

    world.run(main)
    assert len(world.looks) <= 12


class Gossip:
    """`known` is whom an earlier start knew; nobody is heard."""

    def __init__(self, *known):
        self._known, self.joined = known, []

    def members(self):
        return ()

    def known(self):
        return self._known

    def join(self, addresses):
        self.joined += addresses

    def publish(self, key, value):
        pass

    def publish_cluster(self, key, value, version, proof):
        return True


def test_a_site_that_slept_through_rotations_is_given_the_keys_by_whom_it_knew(world):
    fra = world.member("fra")
    for minute in range(3):
        world.authority.rotate(NOW + 200 * minute)
        world.authority.keyring(NOW + 200 * minute + 130)  # by then the key before is dropped
    later = NOW + 600
    cluster = Cluster(fra, None, wall=lambda: later)
    world.there[AT] = shown(world.identity)
    proven = VerifiedAddresses(fra, wall=lambda: NOW, look=world.look)
    gossip = Gossip(KnownSite("ams", AT, 1, "alive"))

    class Ams:
        async def keys(self, version):
            return world.authority.handover(fra.certificate.der, later)

    async def main():
        with trio.move_on_after(5):
            await rejoin(cluster, gossip, (), proven, lambda site, address: Ams())

    assert not fra.keyring.keys.keys() & world.authority.keyring(later).keys.keys()
    world.clock.rate = 100.0
    world.run(main)
    assert fra.keyring.keys == world.authority.keyring(later).keys
    assert gossip.joined == [AT]
