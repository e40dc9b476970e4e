"""Lossy codes keep what they promise: small errors, outliers spared, and nothing read that was not written."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from mesh.protocol.worker import ProtocolError
from mesh.worker import activation_quantisation as codes
from mesh.worker.activation_quantisation import NAMES, QuantisationError, row_bytes
from tests.support.fuzzing import nearly
from topology.constraints import CODES, DEFAULT_CODE


def encode(states, code):
    return torch.from_numpy(codes.encode(states.numpy(), code))


def decode(data, rows, hidden):
    return torch.from_numpy(codes.decode(data.numpy(), rows, hidden))


def measure(states, coded):
    return codes.measure(states.numpy(), coded.numpy())


def error(states, code):
    back = decode(encode(states, code), *states.shape)
    return float((back - states).norm() / states.norm())


@pytest.mark.parametrize(
    ("code", "limit"), [("bfloat16", 0.003), ("int8", 0.008), ("fp8", 0.03), (DEFAULT_CODE, 0.007)]
)
def test_the_relative_error_on_gaussian_states_is_that_of_the_code(code, limit):
    states = torch.randn(16, 576, generator=torch.Generator().manual_seed(1))
    assert 0 < error(states, code) < limit


@pytest.mark.parametrize("code", sorted(NAMES))
def test_the_error_that_is_told_is_the_one_that_was_made(code):
    states = torch.randn(4, 300, generator=torch.Generator().manual_seed(3))
    told = measure(states, encode(states, code))
    assert told.rms == pytest.approx(error(states, code), rel=1e-5)
    assert told.rms < told.worst < 30 * told.rms
    assert measure(torch.zeros(2, 8), encode(torch.zeros(2, 8), code)) == QuantisationError()
    assert measure(states * float("nan"), encode(states, code)).rms == 1e9


@pytest.mark.parametrize(("code", "limit"), [("int8", 0.03), (DEFAULT_CODE, 0.008)])
def test_outlier_channels_do_not_spoil_the_others(code, limit):
    states = torch.randn(16, 576, generator=torch.Generator().manual_seed(2))
    states[:, :8] *= 60
    back = decode(encode(states, code), 16, 576)
    normal = states[:, 8:]
    assert float((back[:, 8:] - normal).norm() / normal.norm()) < limit


@pytest.mark.parametrize("code", sorted(NAMES))
def test_every_row_can_be_cut_out_and_read_alone(code):
    states = torch.randn(5, 300, generator=torch.Generator().manual_seed(4))
    states[1, 7] *= 1000  # this row alone is no int8
    coded = encode(states, code)
    size = row_bytes(code, 300)
    assert coded.numel() == 5 * size
    together = decode(coded, 5, 300)
    for row in range(5):
        alone = encode(states[row : row + 1], code)
        assert torch.equal(coded[row * size : (row + 1) * size], alone)
        assert torch.equal(decode(alone, 1, 300), together[row : row + 1])
    if code == "int8":
        assert [int(kind) for kind in coded[::size]] == [2, 3, 2, 2, 2]


@pytest.mark.parametrize("code", sorted(NAMES))
def test_what_is_not_finite_stays_so_and_spoils_no_other_row(code):
    states = torch.ones(3, 200)
    states[0, 3], states[2, 150] = float("nan"), float("inf")
    back = decode(encode(states, code), 3, 200)
    assert back.sum(1).isfinite().tolist() == [False, True, False]


@pytest.mark.parametrize("code", sorted(NAMES))
def test_one_row_of_any_width_and_zeros_survive(code):
    for width in (1, 127, 128, 129):
        states = torch.zeros(1, width)
        assert torch.equal(decode(encode(states, code), 1, width), states)


@pytest.mark.parametrize("code", sorted(NAMES))
def test_fewer_bytes_than_float32_travel(code):
    assert encode(torch.randn(4, 576), code).numel() < 4 * 576 * 2.1


@settings(max_examples=50)
@given(
    st.binary(max_size=400)
    | nearly(*(encode(torch.ones(2, 16), code).numpy().tobytes() for code in ("fp8", "int8", "int8-outliers")))
)
def test_bytes_that_no_encoder_wrote_are_refused_or_read_as_numbers(data):
    try:
        states = decode(torch.frombuffer(bytearray(data or b"\0"), dtype=torch.uint8), 2, 16)
    except ProtocolError:
        return
    assert states.shape == (2, 16)


def test_fp8_rows_are_those_that_torch_makes():
    states = torch.randn(64, 128, generator=torch.Generator().manual_seed(5)) * torch.logspace(-6, 0, 128)
    scales = states.abs().amax(1, keepdim=True) / 448
    steps = (states / scales).to(torch.float8_e4m3fn)
    rows = torch.cat((torch.full((64, 1), 3, dtype=torch.uint8), scales.view(torch.uint8), steps.view(torch.uint8)), 1)
    assert torch.equal(encode(states, "fp8"), rows.view(-1))
    assert torch.equal(decode(rows.view(-1), 64, 128), steps.float() * scales)


def test_an_outlier_beyond_its_row_is_refused():
    coded = encode(torch.ones(1, 16), DEFAULT_CODE)
    coded[1] = 16
    with pytest.raises(ProtocolError):
        decode(coded, 1, 16)


def test_plans_count_the_bytes_that_travel():
    assert {code: (row_bytes(code, 8192) - 1) / 8192 for code in NAMES} == CODES
