"""Makes a Python on Linux look like one on macOS. ``.ci/macos`` builds an environment that calls :func:`install` at start-up.

Only differences that Python code can see are imitated. The kernel, the filesystem and the C library are still Linux's.
"""

import builtins
import errno
import functools
import importlib
import io
import mmap
import os
import sys
import sysconfig
import types

MISSING_NAMES = {
    "fcntl": "F_GETPIPE_SZ F_SETPIPE_SZ F_OFD_GETLK F_OFD_SETLK F_OFD_SETLKW",
    "mmap": "MAP_POPULATE MADV_DONTFORK MADV_DONTDUMP MADV_HUGEPAGE MADV_REMOVE",
    "os": """
        O_DIRECT O_NOATIME O_PATH O_TMPFILE copy_file_range eventfd fdatasync getrandom getresgid getresuid getxattr listxattr
        memfd_create pidfd_open pipe2 posix_fadvise posix_fallocate removexattr sched_getaffinity sched_setaffinity setns
        setresgid setresuid setxattr splice unshare waitid
    """,
    "resource": "RUSAGE_THREAD prlimit",
    "select": "epoll",
    "signal": "SIGRTMIN SIGRTMAX pidfd_send_signal sigtimedwait sigwaitinfo",
    "_socket": "MSG_MORE SOCK_CLOEXEC SOCK_NONBLOCK SO_PEERCRED TCP_CORK TCP_INFO TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
    "time": "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid",
}
MISSING_PATHS = ("/proc/", "/sys/", "/dev/shm/", "/dev/full/")
PROGRAMS = {
    "/usr/sbin/sysctl": ["/bin/cat", "/proc/sys/kernel/random/boot_id"],
    "/sbin/mount": ["/bin/echo", "/dev/disk3s1s1 on / (apfs, sealed, local, read-only, journaled)"],
}
"""What runs in place of macOS's programs."""
OPEN_FILES_MAX = 256
PAGE_BYTES = 16384
SOCKET_PATH_BYTES_MAX = 103
F_FULLFSYNC = 51


def remove_names():
    for module, names in MISSING_NAMES.items():
        for name in names.split():
            vars(importlib.import_module(module)).pop(name, None)
    os.process_cpu_count = os.cpu_count  # as os.py defines it where sched_getaffinity() is missing


def hide_paths():
    def without_missing_paths(function):
        def call(*arguments, **keywords):
            if arguments and isinstance(arguments[0], str | bytes | os.PathLike):
                path = os.fsdecode(arguments[0])
                if f"{path}/".startswith(MISSING_PATHS):
                    raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
            return function(*arguments, **keywords)

        # Like a built-in function, and unlike a plain one, a partial does not become a method when a class holds it.
        wrapper = functools.update_wrapper(functools.partial(call), function)
        for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks, os.supports_effective_ids):
            if function in supported:
                supported.add(wrapper)
        return wrapper

    builtins.open = io.open = without_missing_paths(io.open)
    for name in ("listdir", "lstat", "open", "readlink", "scandir", "stat"):
        setattr(os, name, without_missing_paths(getattr(os, name)))


def add_full_sync():
    import fcntl

    control, sync = fcntl.fcntl, os.fsync

    def control_or_sync(file, command, *arguments):
        return sync(file) or 0 if command == F_FULLFSYNC else control(file, command, *arguments)

    fcntl.F_FULLFSYNC, fcntl.fcntl = F_FULLFSYNC, control_or_sync


def replace_programs():
    import subprocess

    start = subprocess.Popen.__init__

    @functools.wraps(start)
    def start_substitute(self, args, *rest, **keywords):
        start(self, PROGRAMS.get(args[0], args) if isinstance(args, list | tuple) else args, *rest, **keywords)

    subprocess.Popen.__init__ = start_substitute


def restrict_addresses():
    import socket

    def bind(self, address):
        if self.family == socket.AF_UNIX and len(os.fsencode(address)) > SOCKET_PATH_BYTES_MAX:
            raise OSError("AF_UNIX path too long")
        if self.family == socket.AF_INET and address[0].startswith("127.") and address[0] != "127.0.0.1":
            raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
        super(socket.socket, self).bind(address)

    socket.socket.bind = bind


def limit_open_files():
    """Lower the limit as a new terminal has it. A child keeps the limit that its parent has chosen."""
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if not os.environ.get("IMITATES_MACOS"):
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, OPEN_FILES_MAX), hard))
        os.environ["IMITATES_MACOS"] = "1"


def report_memory_in_bytes():
    import resource

    measure = resource.getrusage

    def getrusage(who):
        user_s, system_s, peak_kb, *rest = measure(who)
        return resource.struct_rusage((user_s, system_s, peak_kb * 1024, *rest))

    resource.getrusage = getrusage


def change_platform():
    sysconfig.get_config_vars()  # found by the platform's name
    importlib.import_module("ctypes.util")  # on macOS, it looks up functions that Linux does not have
    proxies = sys.modules["_scproxy"] = types.ModuleType("_scproxy")  # urllib imports it
    proxies._get_proxy_settings = proxies._get_proxies = dict
    sys.platform = "darwin"  # multiprocessing then spawns instead of forking
    mmap.PAGESIZE = mmap.ALLOCATIONGRANULARITY = PAGE_BYTES


def install():
    remove_names()
    hide_paths()
    add_full_sync()
    replace_programs()
    restrict_addresses()
    limit_open_files()
    report_memory_in_bytes()
    change_platform()
