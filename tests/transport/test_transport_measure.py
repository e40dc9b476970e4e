"""A measurement of a link ends in time whatever happens."""

import os
import select
import socket
import statistics
import subprocess
import sys
from contextlib import ExitStack
from itertools import chain, repeat

import msgpack
import pytest

from benchmarks.transport.probe import first_burst
from benchmarks.transport.rows import LeftOut
from mesh.common.codec import convert, encode
from simulations.wide_area import Line
from transport.links.measure import BURST_BYTES, round_trips
from transport.links.requests import ListenForProbe, ProbeReport, RunProbe
from transport.place import LOOPBACK
from transport.tcp.preface import endpoint

KEY = bytes([7]) * 32


def started():
    command = [sys.executable, "-m", "transport.links.measure"]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)


def send(process, request):
    process.stdin.write(encode({"id": 1, **request.message()}))


def report(process):
    return convert(next(msgpack.Unpacker(process.stdout))["ok"], ProbeReport)


def answer(process, backends=("tcp",)):
    send(process, ListenForProbe(list(backends), LOOPBACK))
    addresses = report(process).addresses
    send(process, RunProbe(KEY, 60, measures=False))
    return addresses


def measured(addresses, limit_s=30):
    with started() as process:
        send(process, RunProbe(KEY, limit_s, measures=True, addresses=addresses))
        return report(process)


def test_two_processes_measure_what_lies_between_them():
    with started() as answers:
        found = measured(answer(answers)).figures["tcp"]
        assert 0 < found.rtt_s < 1
        assert 0 < found.size_bytes <= 1.01 * BURST_BYTES  # frames have headers
        assert found.seconds > 0
        assert select.select([answers.stdout], [], [], 30)[0] and not report(answers).failures


@pytest.mark.parametrize("pings_before", range(5))
def test_one_ping_that_stalls_does_not_make_a_near_link_look_far(pings_before):
    times_s = chain([0.002] * pings_before, [0.22], repeat(0.002))
    assert statistics.median(round_trips(times_s.__next__)) == 0.002


@pytest.mark.parametrize(("rtt_s", "count"), [(0.0001, 20), (0.011, 5), (0.2, 3)])
def test_a_far_link_gets_few_pings(rtt_s, count):
    assert round_trips(lambda: rtt_s) == [rtt_s] * count


@pytest.mark.long
def test_a_link_that_loses_packets_is_measured_at_its_rate():
    line = Line(100e6, 0.1, 0.01)
    try:
        found = first_burst(line, seed=1)
    except LeftOut as reason:
        pytest.skip(str(reason))
    assert 8 * found.size_bytes / found.seconds == pytest.approx(line.rate, rel=0.5)


def test_a_backend_that_does_not_open_leaves_the_others_to_be_measured(monkeypatch):
    monkeypatch.setenv("UCX_TLS", "nonsense")
    with started() as answers:
        assert answer(answers, ["ucx", "tcp"]).keys() == {"tcp"}


def test_a_crowd_of_strangers_at_its_port_does_not_keep_a_measurement_from_being_made():
    with started() as answers, ExitStack() as crowd:
        addresses = answer(answers)
        host, port, _ = endpoint(addresses["tcp"])
        for number in range(400):
            stranger = crowd.enter_context(socket.create_connection((host, port), 10))
            stranger.sendall(b"ISTHMUS2" * (number % 2))
        assert measured(addresses).figures["tcp"].size_bytes > 0


def test_nobody_who_answers_is_an_end_in_time():
    with started() as silent:
        addresses = answer(silent)
        silent.send_signal(19)  # SIGSTOP: its kernel still takes the connection
        try:
            said = measured(addresses, 0.5)
            assert not said.figures and list(said.failures) == ["tcp"]
        finally:
            silent.kill()


def test_a_process_whose_parent_is_gone_ends():
    with started() as orphan:
        assert answer(orphan)
        orphan.stdin.close()
        assert orphan.wait(10) == 0


@pytest.mark.long
def test_a_line_of_half_a_megabit_is_measured_before_the_deadline():
    if os.geteuid():
        pytest.skip("needs root for network namespaces")
    figures = first_burst(Line(0.5e6, 0.03), seed=1)
    assert figures.size_bytes / figures.seconds == pytest.approx(0.5e6 / 8, rel=0.5)
