"""Emulated links do what they are told, also while they carry something."""

import contextlib
import itertools
import subprocess
import sys

import pytest

from simulations.wide_area import HomeLine, Line, Sites, WideAreaUnavailable, host

#: Sends ten datagrams for each line that it reads, one after the other, and prints how many came back.
CLIENT = """
import socket, sys
from simulations.wide_area import enter
enter(sys.argv[1])
end = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
end.settimeout(0.05)
for line in sys.stdin:
    answered = 0
    for number in range(10):
        end.sendto(bytes(1), (sys.argv[2], 5000))
        try:
            answered += len(end.recvfrom(9)[0])
        except TimeoutError:
            pass
    print(answered, flush=True)
"""
ECHO = """
import socket, sys
from simulations.wide_area import enter
enter(sys.argv[1])
end = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
end.bind((sys.argv[2], 5000))
print("up", flush=True)
while True:
    end.sendto(*end.recvfrom(9))
"""
#: Sends 20 datagrams of 1,000 bytes over each of the links "FROM,TO" at once, and prints how many arrive in all.
BURST = """
import select, socket, sys
from simulations.wide_area import enter, host
ends = []
for site, space in enumerate(sys.argv[1:4]):
    enter(space)
    ends.append(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    ends[-1].bind((host(site), 5000))
for link in sys.argv[4:] * 20:
    ends[int(link[0])].sendto(bytes(972), (host(int(link[2])), 5000))
arrived = 0
while ready := select.select(ends, [], [], 0.5 if arrived else 10)[0]:
    arrived += bool(ready[0].recv(999))
print(arrived)
"""


@pytest.fixture
def sites():
    with contextlib.ExitStack() as stack:
        try:
            found = stack.enter_context(Sites(3))
        except WideAreaUnavailable as error:
            pytest.skip(str(error))
        yield found


def test_a_link_can_be_cut_one_way_and_healed(sites):
    line = Line(1e9, 0.002)
    sites.set(1, 2, line)
    sites.set(2, 1, line)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    command = [sys.executable, "-c"]
    with (
        subprocess.Popen([*command, ECHO, sites.spaces[1], host(1)], **pipes) as echo,
        subprocess.Popen([*command, CLIENT, sites.spaces[2], host(1)], **pipes) as client,
    ):

        def answered():
            client.stdin.write("\n")
            client.stdin.flush()
            return int(client.stdout.readline())

        try:
            assert echo.stdout.readline() == "up\n"
            assert answered() == 10
            sites.set(1, 2, None)
            assert answered() == 0
            sites.set(1, 2, line)
            assert answered() == 10
        finally:
            echo.kill()
            client.kill()


@pytest.mark.parametrize(
    ("home", "links"), [(HomeLine(up=1.6e5, queue_s=1), ("0,1", "0,2")), (HomeLine(1.6e5, queue_s=1), ("1,0", "2,0"))]
)
def test_the_links_of_a_site_share_the_queue_of_its_home_line(sites, home, links):
    for one, other in itertools.permutations(range(3), 2):
        sites.set(one, other, Line(1e9, 0.002))
    sites.set_home(0, home)
    arrived = subprocess.check_output([sys.executable, "-c", BURST, *sites.spaces, *links], timeout=60)
    assert 0 < int(arrived) < 40, "the queue holds the datagrams of one link, and not those of both"
