"""Permanently blocks system calls for this process and its children, with a seccomp(2) filter."""

from __future__ import annotations

import ctypes
import errno
import platform
import struct
from collections.abc import Mapping
from typing import Final

from mesh.common.libc import LIBC, checked

#: linux/prctl.h, linux/seccomp.h.
_SET_SECCOMP, _FILTER = 22, 2
#: linux/audit.h, `AUDIT_ARCH_*`.
_AUDIT: Final = {"x86_64": 0xC000003E, "aarch64": 0xC00000B7}
#: Numbers from here on belong to x86-64's other interface, x32.
_X32: Final = 0x40000000
MACHINES: Final = tuple(_AUDIT)

#: System calls have a number on x86-64 (asm/unistd_64.h) and one on ARM (asm-generic/unistd.h), if they exist there.
_Calls = Mapping[str, tuple[int, ...]]
_SOCKETS: Final[_Calls] = {"socket": (41, 198), "connect": (42, 203), "bind": (49, 200)}
_REFUSED: Final[_Calls] = {
    # Calls that inspect other processes or load programs into the kernel.
    **{"ptrace": (101, 117), "process_vm_readv": (310, 270), "process_vm_writev": (311, 271)},
    **{"pidfd_getfd": (438, 438), "bpf": (321, 280), "perf_event_open": (298, 241), "userfaultfd": (323, 282)},
    **{"add_key": (248, 217), "request_key": (249, 218), "keyctl": (250, 219)},
    **{"mount": (165, 40), "unshare": (272, 97), "setns": (308, 268)},
    "io_uring_setup": (425, 425),  # opens sockets too
    # Calls that create IPC objects that outlive the process.
    **{"shmget": (29, 194), "semget": (64, 190), "msgget": (68, 186), "mq_open": (240, 180)},
    # Calls that could claim other cores or a higher disk priority.
    **{"sched_setaffinity": (203, 122), "ioprio_set": (251, 30)},
}
#: Refused if an argument, by its place, has one of these bits. `CLONE_NEW*` (linux/sched.h) make namespaces, in which a
#: process has capabilities. Limits and priorities it may change for itself only, which is 0.
_ANY: Final = 0xFFFFFFFF
#: (numbers, argument index, mask): the call is blocked if that argument has a bit of the mask. `CLONE_NEW*` flags
#: (linux/sched.h) create namespaces, in which a process has capabilities. A process may change limits and priorities
#: only for itself, which is pid 0.
_REFUSED_BY_ARGUMENT: Final[Mapping[str, tuple[tuple[int, int], int, int]]] = {
    "clone": ((56, 220), 0, 0x7E020000),
    "prlimit64": ((302, 261), 0, _ANY),
    "setpriority of a group": ((141, 140), 0, _ANY),
    "setpriority of another": ((141, 140), 1, _ANY),
    "sched_setscheduler": ((144, 119), 0, _ANY),
    "sched_setparam": ((142, 118), 0, _ANY),
    "sched_setattr": ((314, 274), 0, _ANY),
    "migrate_pages": ((256, 238), 0, _ANY),
    "move_pages": ((279, 239), 0, _ANY),
}
#: clone3 passes its flags in memory, which a filter cannot read. The C library falls back to clone.
_CLONE3: Final = 435
#: Calls that change file metadata, even of files that Landlock keeps the process from reading.
_OF_FILES: Final[_Calls] = {
    **{"chmod": (90,), "fchmod": (91, 52), "fchmodat": (268, 53), "fchmodat2": (452, 452)},
    **{"chown": (92,), "fchown": (93, 55), "lchown": (94,), "fchownat": (260, 54)},
    **{"utime": (132,), "utimes": (235,), "futimesat": (261,), "utimensat": (280, 88)},
    **{"setxattr": (188, 5), "lsetxattr": (189, 6), "fsetxattr": (190, 7), "setxattrat": (463, 463)},
    **{"removexattr": (197, 14), "lremovexattr": (198, 15), "fremovexattr": (199, 16), "removexattrat": (466, 466)},
    "file_setattr": (469, 469),
}


def refuse(*, network: bool, shared: bool) -> None:
    """Install the filter that blocks the calls a task does not need, and sockets unless `network`. Raises OSError.

    `shared` means that other processes use the same account. `chmod` and similar calls then succeed but do nothing.
    """
    refused = {**_REFUSED, **({} if network else _SOCKETS)}
    codes = dict.fromkeys(_numbers(refused), errno.EACCES)
    codes[_CLONE3] = errno.ENOSYS
    if shared:
        codes |= dict.fromkeys(_numbers(_OF_FILES), 0)
    steps = _program(codes)
    program = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *step) for step in steps))
    # struct sock_fprog: the number of instructions, and their address.
    described = struct.pack("@HP", len(steps), ctypes.addressof(program))
    checked(LIBC.prctl(_SET_SECCOMP, _FILTER, described, 0, 0), "no system call can be refused to this process")


def _numbers(calls: _Calls) -> list[int]:
    place = MACHINES.index(platform.machine())
    return [numbers[place] for numbers in calls.values() if place < len(numbers)]


def _program(codes: Mapping[int, int]) -> list[tuple[int, int, int, int]]:
    """Build the BPF program (linux/filter.h) that makes each call in `codes` return its errno, which may be 0.

    An instruction is (opcode, jump if true, jump if false, operand).
    """
    load, equal, above, has, answer = 0x20, 0x15, 0x35, 0x45, 0x06
    allow, fail = 0x7FFF0000, 0x00050000
    machine = platform.machine()
    refusal = (answer, 0, 0, fail | errno.EACCES)
    # Of struct seccomp_data: the call's number is at 0, the architecture at 4, and the arguments from 16 on.
    steps = [(load, 0, 0, 4), (equal, 1, 0, _AUDIT[machine]), refusal, (load, 0, 0, 0), (above, 0, 1, _X32), refusal]
    for number, code in codes.items():
        steps += [(equal, 0, 1, number), (answer, 0, 0, fail | code)]
    for numbers, place, bits in _REFUSED_BY_ARGUMENT.values():
        number = numbers[MACHINES.index(machine)]
        steps += [(equal, 0, 4, number), (load, 0, 0, 16 + 8 * place), (has, 0, 1, bits), refusal, (load, 0, 0, 0)]
    return [*steps, (answer, 0, 0, allow)]
