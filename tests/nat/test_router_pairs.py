"""Each kind of network against each: two sites serve a job, and use the best path that there is for them.

The cluster has one public site, `public-1`. All pairs share it and their sites, which start when first needed.
"""

from itertools import combinations_with_replacement

import pytest

from simulations.nat.fleet import NatFleet
from simulations.nat.internet import Internet, InternetAccess
from tests.support.nat.two_stages import hosts_of_workers, report, serve, wait_for_path

pytestmark = pytest.mark.e2e

KINDS = (
    InternetAccess.PUBLIC,
    InternetAccess.FULL_CONE,
    InternetAccess.PORT_RESTRICTED,
    InternetAccess.SYMMETRIC,
    InternetAccess.UDP_BLOCKED,
)
HARD = {InternetAccess.SYMMETRIC, InternetAccess.UDP_BLOCKED}
#: A punched pair and a relayed one.
IN_EVERY_RUN = {
    (InternetAccess.PORT_RESTRICTED, InternetAccess.PORT_RESTRICTED),
    (InternetAccess.PORT_RESTRICTED, InternetAccess.SYMMETRIC),
}
PAIRS = [
    pytest.param(*pair, marks=() if pair in IN_EVERY_RUN else pytest.mark.long, id=f"{pair[0]}+{pair[1]}")
    for pair in combinations_with_replacement(KINDS, 2)
]


@pytest.fixture(scope="module")
def cluster(namespaces):
    with Internet() as internet, NatFleet() as fleet:
        fleet.add("public-1", internet.machine())
        yield internet, fleet


@pytest.mark.parametrize(("first", "second"), PAIRS)
def test_two_sites_serve_a_job_over_the_best_path(cluster, first, second, request):
    internet, fleet = cluster
    one, other = f"{first}-1", f"{second}-{1 + (first is second)}"
    request.addfinalizer(lambda: print(*(f"--- {site}\n{fleet.log(site)}" for site in (one, other)), sep="\n"))
    for site, access in ((one, first), (other, second)):
        if site not in fleet.sites:
            fleet.add(site, internet.machine(access))
    fleet.wait_connected(one, other)
    must_be_direct = InternetAccess.PUBLIC in (first, second) or HARD.isdisjoint((first, second))
    path = wait_for_path(fleet, one, other, "direct", "punched", *(() if must_be_direct else ("relayed",)))
    if path.via:  # a pair takes any relay until its links are measured, and may then choose a nearer one
        fleet.wait(lambda: report(fleet, one, other).rtt_s is not None, "the relay's links are measured")
        path = report(fleet, one, other)
    print(path)
    if first is InternetAccess.PORT_RESTRICTED and second in (InternetAccess.PORT_RESTRICTED, InternetAccess.SYMMETRIC):
        assert path.kind == ("punched" if second is InternetAccess.PORT_RESTRICTED else "relayed")
    if path.kind == "relayed":
        assert "symmetric" in path.why and "port_mapping" in path.advice

    def uses_that_path():
        assert hosts_of_workers(fleet, one) == {fleet.machines[path.via or other].public_host}

    serve(fleet, one, other, uses_that_path)
    if first is second:  # no later pair needs it
        fleet.leave(other)
