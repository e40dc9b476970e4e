"""Boots two QEMU guests with soft-RoCE, and runs the transport's tests and a tensor-parallel job over it.

    scripts/install_rdma && python scripts/try_rdma.py [--no-guests | PYTEST ARGUMENTS]

Both guests see this machine's files, read-only. Their only network is a socket to each other. The first runs pytest,
and starts processes in the second through a shell that listens there (`tests/support/transport/other_host.py`).

With --no-guests it writes the models and a guest's file system, collects the tests, and opens the UCX that has verbs.
"""

import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
INSTALLED = ROOT / ".venv" / "rdma"
HOSTS = ("10.77.0.1", "10.77.0.2")
MODULES = (
    *("virtio_pci", "virtio_net", "9pnet_virtio", "9p", "overlay", "crc32_generic", "ib_uverbs", "rdma_rxe"),
    *("sch_prio", "sch_netem", "cls_u32"),  # for the test that delays TCP
)
#: An emulated processor is some twenty times slower than a real one. The guests' clocks run this many times slower
#: than real time, so that the product's own deadlines hold unchanged, also where a guest gets only a part of a core.
DILATION = 16
TESTS = (
    "tests/transport/test_transport_rdma.py",
    *(f"tests/transport/test_transport_{name}.py" for name in ("pipes", "channels", "processes")),
    "tests/transport/test_transport_collectives.py::test_all_reduce_works_across_processes_and_a_killed_rank_breaks_it",
    *("-k", "ucx", "-vv", "-rP", "--durations=5", "--tb=short", "--assert=plain"),
)
#: The oldest processor on which the wheel of llama.cpp loads.
CPU = "Haswell-noTSX,check=off"
EXIT_MARK = "pytest ended with "

INIT = """\
#!/bin/busybox sh
/bin/busybox --install -s /bin
for module in {modules}; do insmod /$module; done
mount -t 9p -o ro,trans=virtio,cache=loose,msize=512000 host /host
mount -t proc none /host/proc; mount -t sysfs none /host/sys; mount -t devtmpfs none /host/dev
mkdir /host/dev/shm; mount -t tmpfs none /host/dev/shm; mount -t tmpfs none /host/run
mkdir /host/run/upper /host/run/work
mount -t overlay -o lowerdir=/host/tmp,upperdir=/host/run/upper,workdir=/host/run/work none /host/tmp
mkdir -p /host/run/home/.local/share; ln -s {ucx} /host/run/home/.local/share/isthmus-ucx
ulimit -l unlimited; ulimit -n 65536
export HOME=/run/home TMPDIR=/run PATH=/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 PYTHONDONTWRITEBYTECODE=1
export HYPOTHESIS_STORAGE_DIRECTORY=/run/hypothesis
export UCX_TLS=rc,ud OMP_NUM_THREADS=1 HF_HUB_OFFLINE=1 ISTHMUS_TEST_HOSTS={hosts} ISTHMUS_TEST_JOB={job}
/bin/busybox chroot /host sh -c {script}
/bin/busybox poweroff -f
"""
NETWORK = """\
ip link set lo up; ip address add {host}/24 dev eth0; ip link set eth0 mtu 9000 up
rdma link add rxe0 type rxe netdev eth0; cd {root}
"""


def write_initramfs(folder: Path, host: str, command: str) -> Path:
    """The initial file system of the guest at the address `host`, which runs the shell's `command`."""
    tree = folder / host
    for name in ("bin", "host"):
        (tree / name).mkdir(parents=True)
    shutil.copy(shutil.which("busybox") or "busybox", tree / "bin")
    (release,) = (INSTALLED / "kernel" / "lib" / "modules").iterdir()
    listing = ["modprobe", "-d", INSTALLED / "kernel", "-S", release.name, "--show-depends", "--all", *MODULES]
    lines = subprocess.check_output(listing, text=True).splitlines()
    modules = dict.fromkeys(Path(line.split()[1]) for line in lines if line.startswith("insmod"))
    for module in modules:
        shutil.copy(module, tree)
    init = INIT.format(
        modules=" ".join(module.name for module in modules),
        ucx=shlex.quote(str(INSTALLED / "ucx")),
        hosts=",".join(HOSTS),
        job=shlex.quote(str(folder / "job")),
        script=shlex.quote(NETWORK.format(host=host, root=shlex.quote(str(ROOT))) + command),
    )
    (tree / "init").write_text(init)
    (tree / "init").chmod(0o755)
    archive = folder / f"{host}.cpio"
    with archive.open("wb") as output:
        subprocess.run("find . | cpio --quiet -o -H newc", shell=True, cwd=tree, stdout=output, check=True)
    return archive


def boot(folder: Path, number: int, command: str) -> subprocess.Popen[str]:
    """Start guest 0 or 1. Its console is the process' output."""
    (kernel,) = (INSTALLED / "kernel" / "boot").glob("vmlinuz-*")
    # An emulated time-stamp counter is the host's. A kernel that takes it for faster than it is counts time slower.
    mhz = next(line.split(":")[1] for line in Path("/proc/cpuinfo").read_text().splitlines() if "cpu MHz" in line)
    clock = f"tsc_early_khz={round(float(mhz) * 1000 * DILATION)} tsc=reliable clocksource=tsc nohpet no_timer_check"
    cable = f"stream,id=cable,server={'on' if number else 'off'},addr.type=unix,addr.path={folder / 'cable'}"
    return subprocess.Popen(
        [
            *("qemu-system-x86_64", "-accel", "tcg", "-cpu", CPU, "-m", "3G", "-nographic", "-no-reboot"),
            *("-kernel", kernel, "-initrd", write_initramfs(folder, HOSTS[number], command)),
            *("-append", f"console=ttyS0 quiet panic=-1 mitigations=off {clock}"),
            *("-virtfs", "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap"),
            *("-netdev", cable, "-device", f"virtio-net-pci,netdev=cable,mac=52:54:00:77:00:0{number + 1}"),
        ],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE if number == 0 else subprocess.DEVNULL,
        text=True,
        errors="replace",
    )


def install_slim() -> None:
    """Make an environment with the slim distribution and its extra `ucx`, from which one test starts its peers."""
    subprocess.run([sys.executable, "-m", "venv", INSTALLED / "slim"], check=True)
    pip = [INSTALLED / "slim/bin/python", "-m", "pip", "install", "--quiet", "--constraint", "constraints.txt"]
    subprocess.run([*pip, "--editable", "./slim[ucx]"], cwd=ROOT, check=True)


def check_setup(folder: Path) -> None:
    """Try what needs no guest. Ends the script at a failure."""
    write_initramfs(folder, HOSTS[0], "true")
    subprocess.run([sys.executable, "-m", "pytest", *TESTS, "--collect-only", "-qqq"], cwd=ROOT, check=True)
    env = {**os.environ, "MESH_UCX_DIR": str(INSTALLED / "ucx")}
    report = json.loads(subprocess.check_output([sys.executable, "-m", "transport.ucx.report"], env=env))
    if not report.get("library"):
        raise SystemExit(f"the UCX with verbs does not open: {report}")


def main() -> int:
    """Returns the exit code of pytest in the first guest, or 1 if that did not end."""
    options = ("-p", "no:cacheprovider", "-m", "long or not long")
    tests = shlex.join([sys.executable, "-m", "pytest", *options, *(sys.argv[1:] or TESTS)])
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        # The reference's tokens are computed here, where that takes seconds.
        subprocess.run([sys.executable, "-m", "tests.support.transport.rdma_job", folder / "job"], cwd=ROOT, check=True)
        if sys.argv[1:] == ["--no-guests"]:
            check_setup(folder)
            return 0
        install_slim()
        second = stack.enter_context(boot(folder, 1, "busybox nc -ll -p 514 -e sh"))
        stack.callback(second.kill)
        while not (folder / "cable").exists() and second.poll() is None:
            time.sleep(0.1)
        first = stack.enter_context(boot(folder, 0, f"({tests}; echo {EXIT_MARK}$?) 2>&1 | cat"))
        stack.callback(first.kill)
        code = 1
        for line in first.stdout or ():
            print(line.rstrip(), flush=True)
            if line.startswith(EXIT_MARK):
                code = int(line.removeprefix(EXIT_MARK))
        return code


if __name__ == "__main__":
    sys.exit(main())
