"""Applies the sandbox's restrictions to this process, then executes a program.

`sandbox.confined_command` runs this file by path under `python -I -S`, so it may import
only the standard library.
"""

import contextlib
import ctypes
import glob
import json
import os
import pathlib
import resource
import signal
import struct
import sys
from collections.abc import Sequence

# Landlock system calls and linux/landlock.h constants (same on x86-64 and aarch64).
SYS_CREATE_RULESET = 444
SYS_ADD_RULE = 445
SYS_RESTRICT_SELF = 446
ACCESS_READ = (1 << 2) | (1 << 3)  # READ_FILE | READ_DIR
ACCESS_EXECUTE = 1 << 0
ACCESS_FILE = ACCESS_EXECUTE | (1 << 1) | (1 << 2) | (1 << 14)  # write, read, truncate
# File system rights by ABI version: 13 at first, then REFER, TRUNCATE and IOCTL_DEV.
FS_RIGHTS = {1: (1 << 13) - 1, 2: (1 << 14) - 1, 3: (1 << 15) - 1, 5: (1 << 16) - 1}
ACCESS_TCP = 3  # bind and connect, from ABI 4
SCOPES = 3  # signals and abstract sockets of outside processes, from ABI 6
CLONE_NEWUSER = 0x10000000
CLONE_NEWPID = 0x20000000
CLONE_NEWNET = 0x40000000
CLONE_NEWNS = 0x20000
CLONE_THREAD = 0x10000
MS_BIND = 0x1000
CLONE_NAMESPACES = 0x7E020000  # all CLONE_NEW* flags
PR_SET_PDEATHSIG = 1
PR_SET_SECCOMP = 22
PR_SET_NO_NEW_PRIVS = 38
SYS_CLONE3 = 435
SYS_IO_URING_SETUP = 425
O_PATH = 0o10000000  # missing from `os` in Pythons built for an old glibc, as conda's
# By machine: AUDIT_ARCH, the number of clone, and the denied system calls (fork, vfork,
# unshare, setns, ptrace).
SYSCALLS = {
    "x86_64": (0xC000003E, 56, (57, 58, 272, 308, 101)),
    "aarch64": (0xC00000B7, 220, (97, 268, 117)),
}
SOCKET_SYSCALLS = {"x86_64": (42, 44, 46, 307), "aarch64": (203, 206, 211, 269)}
"""connect, sendto, sendmsg and sendmmsg: the calls that take a peer's address."""


class _SockFprog(ctypes.Structure):
    _fields_ = [("length", ctypes.c_uint16), ("filter", ctypes.c_char_p)]


def landlock_version() -> int:
    """Returns the kernel's Landlock ABI version, or 0 if it has no Landlock."""
    libc = ctypes.CDLL(None, use_errno=True)
    return max(libc.syscall(SYS_CREATE_RULESET, None, 0, 1), 0)


def list_sockets() -> set[str]:
    """Returns the named Unix sockets of this machine's services.

    Those of another network namespace, such as Docker's in a container, are found only
    under /run.
    """
    with open("/proc/net/unix", errors="surrogateescape") as table:
        paths = [line.rstrip("\n").split(None, 7)[-1] for line in table]
    for pattern in "/run/*", "/run/*/*", "/run/user/*/*":
        paths += glob.glob(pattern)
    return {x for x in paths if x.startswith("/") and pathlib.Path(x).is_socket()}


def confine(folder: str, readable: Sequence[str], writable: Sequence[str] = ()) -> None:
    """Irreversibly restricts this process with namespaces and Landlock.

    It can then read and write `folder` and `writable`, and read and execute `readable`.
    Raises `OSError` if the kernel does not support or allow a restriction.
    """
    libc = ctypes.CDLL(None, use_errno=True)

    def syscall(*arguments: object) -> int:
        result = libc.syscall(*arguments)
        if result < 0:
            error = ctypes.get_errno()
            raise OSError(error, os.strerror(error))
        return result

    version = landlock_version()
    if version < 1:
        raise OSError("the kernel has no Landlock")
    sockets = list_sockets()  # a new network namespace lists none
    if libc.unshare(CLONE_NEWUSER | CLONE_NEWPID | CLONE_NEWNET) != 0:
        error = ctypes.get_errno()
        raise OSError(error, f"cannot create namespaces: {os.strerror(error)}")
    has_own_mounts = libc.unshare(CLONE_NEWNS) == 0

    def bind(source: str, target: str) -> bool:
        paths = os.fsencode(source), os.fsencode(target)
        flags = ctypes.c_ulong(MS_BIND)
        return has_own_mounts and libc.mount(*paths, None, flags, None) == 0

    for path in sockets:  # Landlock leaves them open
        if not bind(os.devnull, path) and os.access(path, os.W_OK):
            raise OSError(f"cannot hide the socket {path}")
    # multiprocessing needs /dev/shm. If this fails, Landlock denies the host's.
    if not folder.startswith("/dev/shm/"):
        bind(folder, "/dev/shm")
    rights = FS_RIGHTS[max(v for v in FS_RIGHTS if v <= version)]
    net = ACCESS_TCP if version >= 4 else 0
    scopes = SCOPES if version >= 6 else 0
    ruleset = struct.pack("QQQ", rights, net, scopes)
    # The kernel gets only the 8-byte fields that its version of Landlock has.
    if version < 4:
        size = 8
    elif version < 6:
        size = 16
    else:
        size = 24
    fd = syscall(SYS_CREATE_RULESET, ruleset, ctypes.c_size_t(size), 0)
    grants = [(path, rights & ~ACCESS_EXECUTE) for path in (folder, *writable)]
    grants += [(path, ACCESS_READ | ACCESS_EXECUTE) for path in readable]
    for path, allowed in grants:
        try:
            parent = os.open(path, O_PATH | os.O_CLOEXEC)
        except FileNotFoundError:
            continue
        if not os.path.isdir(path):
            allowed &= ACCESS_FILE
        syscall(SYS_ADD_RULE, fd, 1, struct.pack("=Qi", allowed, parent), 0)
        os.close(parent)
    if libc.prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0:
        raise OSError("cannot set no_new_privs")
    syscall(SYS_RESTRICT_SELF, fd, 0)
    os.close(fd)


def forbid_processes(allow_fork: bool = False) -> None:
    """Installs a seccomp filter that allows new threads but no processes or sockets.

    This stops fork bombs, since RLIMIT_NPROC does not apply to root, and closes named
    Unix sockets, which Landlock leaves open. `allow_fork` denies only new namespaces
    and tracing, since multiprocessing needs such sockets. Raises `OSError` if the
    kernel rejects the filter, or on machines other than x86-64 and aarch64.
    """
    try:
        architecture, clone, denied = SYSCALLS[os.uname().machine]
    except KeyError:
        raise OSError(f"no seccomp filter for {os.uname().machine}") from None
    # BPF opcodes, each with a constant operand.
    load = 0x20  # load the word at this offset of the system call's data
    jeq = 0x15  # jump if equal
    jge = 0x35  # jump if greater or equal
    jset = 0x45  # jump if any of these bits is set
    ret = 0x06  # return one of the seccomp actions below
    allow = 0x7FFF0000
    kill = 0x80000000
    eperm = 0x50001
    enosys = 0x50026
    # An instruction is (opcode, jump if true, jump if false, operand).
    source = [(load, 0, 0, 4), (jeq, 1, 0, architecture), (ret, 0, 0, kill)]
    source += [(load, 0, 0, 0), (jge, 0, 1, 0x40000000), (ret, 0, 0, eperm)]
    source += [(jeq, 0, 1, SYS_CLONE3), (ret, 0, 0, enosys)]
    sockets = *SOCKET_SYSCALLS[os.uname().machine], SYS_IO_URING_SETUP
    for number in denied[-3:] if allow_fork else (*denied, *sockets):
        source += [(jeq, 0, 1, number), (ret, 0, 0, eperm)]
    check = (jset, 0, 1, CLONE_NAMESPACES) if allow_fork else (jset, 1, 0, CLONE_THREAD)
    source += [(jeq, 0, 3, clone), (load, 0, 0, 16), check, (ret, 0, 0, eperm)]
    source += [(ret, 0, 0, allow)]
    code = b"".join(struct.pack("HBBI", *instruction) for instruction in source)
    program = _SockFprog(len(source), code)
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(PR_SET_SECCOMP, 2, ctypes.byref(program), 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "the kernel rejected the seccomp filter")


def exec_confined(
    folder: str,
    bounds: str,
    readable: Sequence[str],
    program: Sequence[str],
    writable: Sequence[str],
    processes: int,
) -> None:
    """Confines this process, runs `program` as its child and exits with its status.

    The program is pid 1 of a new pid namespace and is killed if this process dies.
    """
    cpu, memory, file, files = map(int, bounds.split(","))
    for kind, limit in (
        (resource.RLIMIT_CPU, cpu),
        (resource.RLIMIT_AS, memory),
        (resource.RLIMIT_FSIZE, file),
        (resource.RLIMIT_NOFILE, files),
        (resource.RLIMIT_CORE, 0),
    ):
        if limit >= 0:
            resource.setrlimit(kind, (limit, limit))
    confine(folder, readable, writable)
    if processes:  # after `confine`, so that only the new user namespace counts
        with contextlib.suppress(ValueError):  # the inherited limit is lower
            resource.setrlimit(resource.RLIMIT_NPROC, (processes, processes))
    child = os.fork()
    if child == 0:
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        forbid_processes(allow_fork=processes > 0)
        os.execvp(program[0], [*program])
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    os._exit(status if status >= 0 else 128 - status)


if __name__ == "__main__":
    paths, command, *others = map(json.loads, sys.argv[3:7])
    exec_confined(sys.argv[1], sys.argv[2], paths, command + sys.argv[7:], *others)
