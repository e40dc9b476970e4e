"""Like GPUs for the pinned llama.cpp, which are the CPU under other names. They are quick, and compute experts rightly.

Each has a buffer type of its own that claims not to be host memory: llama.cpp would else read the meta device's
addresses, which lead nowhere.
"""

import ctypes
import functools
from ctypes import CFUNCTYPE, c_bool, c_int, c_void_p

from mesh.worker.backends.ggml.library import Library, library
from mesh.worker.backends.ggml.placeholders import _address, _slots
from mesh.worker.checks import build_check

NAMES = ("Twin0", "Twin1", "Twin2", "Twin3")
#: The lengths of `ggml_backend_device` and `ggml_backend_buffer_type`, and places in them.
_DEVICE_WORDS, _NAME, _KIND, _OPEN, _BUFFER_TYPE, _SUPPORTS_BUFFER_TYPE = 17, 0, 3, 5, 6, 10
_TYPE_WORDS, _IS_HOST, _DEVICE_OF_TYPE = 10, 7, 8
_GPU = 1
_kept = []


def group(size):
    """What makes an assignment that of a group of so many twins."""
    return {"ggml_device": NAMES[0], "members": tuple(map(str.lower, NAMES[1:size])), "ggml_members": NAMES[1:size]}


def add_twins(monkeypatch):
    """Make llama.cpp list the devices `NAMES` too."""
    devices = library().devices() | {name: _twin(name) for name in NAMES}
    monkeypatch.setattr(Library, "devices", lambda _: dict(devices))
    monkeypatch.setattr(build_check, "check_build", lambda a: None)  # its child process would have no twins


@functools.cache
def _twin(name):
    call, cpu, text = library().call, library().devices()["CPU"], ctypes.create_string_buffer(name.encode())
    device = (c_void_p * _DEVICE_WORDS)(*_slots(cpu)[:_DEVICE_WORDS])
    memory = (c_void_p * _TYPE_WORDS)(*_slots(call.ggml_backend_cpu_buffer_type())[:_TYPE_WORDS])

    def function(body, result, count):
        _kept.append(CFUNCTYPE(result, *[c_void_p] * count)(body))
        return _address(_kept[-1])

    def open_backend(*_):
        backend = CFUNCTYPE(c_void_p, c_void_p, c_void_p)(_slots(cpu)[_OPEN])(cpu, None)
        CFUNCTYPE(None, c_void_p, c_int)(("ggml_backend_cpu_set_n_threads", call))(backend, 1)
        words = _slots(backend)  # longer than the struct, so nothing after the device may be read
        words[next(at for at, word in enumerate(words) if word == cpu)] = ctypes.addressof(device)
        return backend

    device[_NAME] = memory[_NAME] = function(lambda _: ctypes.addressof(text), c_void_p, 1)
    device[_KIND] = function(lambda _: _GPU, c_int, 1)
    device[_OPEN] = function(open_backend, c_void_p, 2)
    device[_BUFFER_TYPE] = function(lambda _: ctypes.addressof(memory), c_void_p, 1)
    device[_SUPPORTS_BUFFER_TYPE] = function(lambda _, other: other == ctypes.addressof(memory), c_bool, 2)
    memory[_IS_HOST], memory[_DEVICE_OF_TYPE] = None, ctypes.addressof(device)
    _kept.extend((device, memory, text))
    return ctypes.addressof(device)
