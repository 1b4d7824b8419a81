"""The platform layer on Windows. ``posix.py`` and ``linux.py`` document the names."""

# mypy: disable-error-code="attr-defined"

import contextlib
import ctypes
import errno
import io
import msvcrt
import os
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from ctypes import byref
from ctypes.wintypes import BOOL, DWORD, HANDLE, LPCWSTR, LPVOID
from functools import cache, partial
from io import FileIO
from typing import Any, Final

from django_keyspace._utils.volumes import UNLIMITED_BYTES

SYSTEM: Final[str] = "Windows"
IS_WINDOWS: Final[bool] = True

_kernel32: Final = ctypes.WinDLL("kernel32", use_last_error=True)


def _function(name: str, result: Any, *arguments: Any) -> Any:
    function = getattr(_kernel32, name)
    function.restype = result
    function.argtypes = arguments
    return function


def _last_error(path: str | None = None) -> OSError:
    error: OSError = ctypes.WinError(ctypes.get_last_error())
    error.filename = path
    return error


class _Overlapped(ctypes.Structure):
    """Gives a position to a read, a write or a lock."""

    _fields_ = (("status", LPVOID), ("transferred", LPVOID), ("position", ctypes.c_uint64), ("event", HANDLE))


# ---------------------------------------------------------------------------------------------------- files

REPLACES_OPEN_FILES: Final[bool] = False
NO_FOLLOW: Final[int] = 0
SYNC_ACCESS: Final[int] = os.O_RDWR

_create_file: Final = _function("CreateFileW", HANDLE, LPCWSTR, DWORD, DWORD, LPVOID, DWORD, DWORD, HANDLE)
_close_handle: Final = _function("CloseHandle", BOOL, HANDLE)
_read_file: Final = _function("ReadFile", BOOL, HANDLE, LPVOID, DWORD, LPVOID, LPVOID)
_write_file: Final = _function("WriteFile", BOOL, HANDLE, LPVOID, DWORD, LPVOID, LPVOID)
_compressed_size: Final = _function("GetCompressedFileSizeW", DWORD, LPCWSTR, LPVOID)

_INVALID_HANDLE: Final = HANDLE(-1).value
_INVALID_SIZE: Final = 0xFFFF_FFFF
_GENERIC_READ = 0x8000_0000
_GENERIC_WRITE = 0x4000_0000
_ACCESS: Final = {os.O_RDONLY: _GENERIC_READ, os.O_WRONLY: _GENERIC_WRITE, os.O_RDWR: _GENERIC_READ | _GENERIC_WRITE}
_APPEND_ONLY: Final = 0x0010_0084
"""SYNCHRONIZE, FILE_READ_ATTRIBUTES and FILE_APPEND_DATA. Without the right to overwrite, appends are atomic."""
_SHARE_ALL: Final = 7
_CREATE_NEW, _CREATE_ALWAYS, _OPEN_EXISTING, _OPEN_ALWAYS, _TRUNCATE_EXISTING = range(1, 6)
_NORMAL_FILE: Final = 0x80
_ERROR_LOCK_VIOLATION = 33
_ERROR_HANDLE_EOF = 38
_TRANSFER_BYTES_MAX: Final = 2**30
_BUSY_WAIT_S: Final = 1.0
"""How long to wait for a reader, a virus scanner or the search indexer to close a file."""


def open_file(path: str, flags: int, mode: int = 0o600) -> int:
    """Like ``os.open``, but other processes may rename or delete the file while it is open.

    ``os.open`` would not allow that, so this translates its flags for ``CreateFileW``. ``mode`` is ignored: the file
    inherits the access list of its folder.
    """
    access_mode = flags & (os.O_WRONLY | os.O_RDWR)
    # Without the right to overwrite, Windows makes each append atomic.
    access = _APPEND_ONLY if access_mode == os.O_WRONLY and flags & os.O_APPEND else _ACCESS[access_mode]
    # The disposition says what happens if the file exists, and if it does not.
    if flags & os.O_CREAT:
        disposition = _CREATE_NEW if flags & os.O_EXCL else _CREATE_ALWAYS if flags & os.O_TRUNC else _OPEN_ALWAYS
    else:
        disposition = _TRUNCATE_EXISTING if flags & os.O_TRUNC else _OPEN_EXISTING
    handle = _create_file(os.fspath(path), access, _SHARE_ALL, None, disposition, _NORMAL_FILE, None)
    if handle == _INVALID_HANDLE:
        raise _last_error(path)
    try:
        # Wrap the handle in a descriptor, which then owns it.
        return int(msvcrt.open_osfhandle(handle, flags & os.O_APPEND | os.O_NOINHERIT))
    except OSError:
        _close_handle(handle)
        raise


def pread(descriptor: int, size_bytes: int, position: int, /) -> bytes:
    size_bytes = min(size_bytes, _TRANSFER_BYTES_MAX)
    buffer = ctypes.create_string_buffer(size_bytes)
    count = DWORD()
    where = _Overlapped(position=position)
    if not _read_file(msvcrt.get_osfhandle(descriptor), buffer, size_bytes, byref(count), byref(where)):
        if ctypes.get_last_error() != _ERROR_HANDLE_EOF:
            raise _last_error()
    return ctypes.string_at(buffer, count.value)


def pwrite(descriptor: int, data: bytes, position: int, /) -> int:
    data = bytes(data[:_TRANSFER_BYTES_MAX])
    count = DWORD()
    where = _Overlapped(position=position)
    if not _write_file(msvcrt.get_osfhandle(descriptor), data, len(data), byref(count), byref(where)):
        raise _last_error()
    return count.value


def replace_file(source: str, target: str) -> None:
    _retry_while_busy(partial(os.replace, source, target))


def replace_mapped_file(source: str, target: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        replace_file(target, f"{target}.old")
    replace_file(source, target)


def read_file(path: str) -> bytes:
    with open(_retry_while_busy(partial(open_file, path, os.O_RDONLY)), "rb", buffering=0) as file:
        return file.readall()


def remove_file(path: str) -> None:
    _retry_while_busy(partial(os.remove, path))


def _retry_while_busy[T](call: Callable[[], T]) -> T:
    ends_s = steady_s() + _BUSY_WAIT_S
    while True:
        try:
            return call()
        except PermissionError:
            if steady_s() > ends_s:
                raise
            time.sleep(0.002)


def sync_file(descriptor: int) -> None:
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    os.fsync(descriptor)


def sync_folder(path: str) -> None:
    """Do nothing: Windows has no documented way to sync a folder."""


def write_back_range(descriptor: int, offset: int, size_bytes: int) -> bool:
    return False


def read_ahead(descriptor: int, offset: int, size_bytes: int) -> None:
    pass


def disable_copy_on_write(descriptor: int) -> bool:
    return True


def preallocate(descriptor: int, size_bytes: int) -> bool:
    return False


def allocated_bytes(path: str) -> int:
    high = DWORD()
    ctypes.set_last_error(0)
    low: int = _compressed_size(path, byref(high))
    if low == _INVALID_SIZE and ctypes.get_last_error():
        raise _last_error(path)
    return high.value << 32 | low


def has_holes(status: os.stat_result) -> bool:
    return False  # only files that ask for it are sparse


def data_ranges(descriptor: int) -> Iterator[tuple[int, int]]:
    yield 0, os.fstat(descriptor).st_size


def free_disk_bytes(path: str | os.PathLike[str]) -> int:
    usage = shutil.disk_usage(path)
    return usage.free if usage.total else UNLIMITED_BYTES


def is_mounted_read_only(file: str | int) -> bool:
    return False  # the first write reports it


def mount_table() -> str:
    return ""


def duplicate_above(descriptor: int, lowest: int) -> int:
    return os.dup(descriptor)


class Channel:
    """A pipe, because a socket is not a file here."""

    def __init__(self) -> None:
        receiving, self.descriptor = os.pipe()
        self._receiving = io.FileIO(receiving)
        self._sending = io.FileIO(self.descriptor, "w")
        self._reading = threading.RLock()  # closing must not free the number under a reader

    def receive(self, size_bytes: int) -> bytes:
        with self._reading:
            return b"" if self._receiving.closed else self._receiving.read(size_bytes)

    def finish(self) -> None:
        self._sending.close()

    def cancel(self) -> None:
        with self._reading:
            self._receiving.close()

    def close(self) -> None:
        self.cancel()


# ---------------------------------------------------------------------------------------------------- locks

LOCKS_FOLDERS: Final[bool] = False
LOCK_EXCLUSIVE: Final[int] = 3
LOCK_SHARED: Final[int] = 1
UNLOCK: Final[int] = 0

_lock_file: Final = _function("LockFileEx", BOOL, HANDLE, DWORD, DWORD, DWORD, DWORD, LPVOID)
_unlock_file: Final = _function("UnlockFileEx", BOOL, HANDLE, DWORD, DWORD, DWORD, LPVOID)
_WHOLE_FILE: Final = 2**60
"""The byte that stands for a whole file. Locks are mandatory here, so it lies beyond any content."""


def flock(file: int | FileIO, operation: int, /) -> None:
    descriptor = file if isinstance(file, int) else file.fileno()
    if descriptor < 0:
        raise ValueError("The file is closed.")
    handle = msvcrt.get_osfhandle(descriptor)
    if operation == UNLOCK:
        _unlock(handle, _WHOLE_FILE, 1)
    elif not _try_lock(handle, operation, _WHOLE_FILE, 1):
        # A descriptor's own lock is in the way too, and only unlocking tells whose it is.
        if not (_unlock(handle, _WHOLE_FILE, 1) and _try_lock(handle, operation, _WHOLE_FILE, 1)):
            raise BlockingIOError(errno.EAGAIN, "The file is locked")


def lock_byte(descriptor: int, position: int) -> None:
    if not _try_lock(msvcrt.get_osfhandle(descriptor), LOCK_EXCLUSIVE, position, 1):
        raise BlockingIOError(errno.EAGAIN, "The file is locked")


def is_range_locked(descriptor: int, start: int, length: int) -> bool:
    handle = msvcrt.get_osfhandle(descriptor)
    try:
        return not _try_lock(handle, LOCK_SHARED, start, length)
    finally:
        _unlock(handle, start, length)


def _try_lock(handle: int, operation: int, start: int, length: int) -> bool:
    if _lock_file(handle, operation, 0, length, 0, byref(_Overlapped(position=start))):
        return True
    if ctypes.get_last_error() != _ERROR_LOCK_VIOLATION:
        raise _last_error()
    return False


def _unlock(handle: int, start: int, length: int) -> bool:
    return bool(_unlock_file(handle, 0, length, 0, byref(_Overlapped(position=start))))


# ---------------------------------------------------------------------------------------------------- owners

HAS_FILE_MODES: Final[bool] = False


def user_id() -> int | None:
    return None


def group_id(name: str) -> int:
    raise KeyError(name)


def change_owner(file: str | int, user: int, group: int) -> None:
    """Do nothing: a file inherits the access list of its folder."""


def change_mode(file: str | int, mode: int) -> None:
    """Do nothing: a file inherits the access list of its folder."""


# ---------------------------------------------------------------------------------------------------- clocks

# The performance counter is the same for all processes, and runs while the machine sleeps. freezegun replaces the
# attributes of modules, but does not look into a partial.
boot_ns: Final[Callable[[], int]] = partial(time.perf_counter_ns)
steady_s: Final[Callable[[], float]] = partial(time.perf_counter)

_system_time: Final = _function("GetSystemTimeAsFileTime", None, LPVOID)
_TICKS_BEFORE_EPOCH: Final = 116_444_736_000_000_000
_TIME_OF_DAY_INFORMATION: Final = 3


def real_time_ns() -> int:
    ticks = ctypes.c_uint64()
    _system_time(byref(ticks))
    return (ticks.value - _TICKS_BEFORE_EPOCH) * 100


@cache
def read_boot_id() -> str:
    fields = (ctypes.c_int64 * 6)()
    query = ctypes.WinDLL("ntdll").NtQuerySystemInformation
    if query(_TIME_OF_DAY_INFORMATION, fields, ctypes.sizeof(fields), None):
        raise OSError(errno.ENOSYS, "Windows does not tell when it started")
    # Setting the clock moves the boot time, and adds the same amount to its bias.
    boot_time = fields[0]
    bias = fields[4]
    return f"windows-{boot_time - bias:x}"


# ---------------------------------------------------------------------------------------------------- processes

SO_COOKIE: Final[int] = 0

_this_process: Final = _function("GetCurrentProcess", HANDLE)
_memory_info: Final = _function("K32GetProcessMemoryInfo", BOOL, HANDLE, LPVOID, DWORD)
yield_processor: Final[Callable[[], object]] = _function("SwitchToThread", BOOL)


class _MemoryCounters(ctypes.Structure):
    _fields_ = (
        ("size", DWORD),
        ("page_faults", DWORD),
        ("peak_working_set", ctypes.c_size_t),
        ("working_set", ctypes.c_size_t),
        ("rest", ctypes.c_size_t * 6),
    )


def register_at_fork(**hooks: Callable[[], object]) -> None:
    """Do nothing: processes do not fork."""


def major_faults() -> int:
    return 0


def file_size_limit() -> int | None:
    return None


def open_files_limit() -> int | None:
    return None


def raise_open_files_limit(target: int) -> None:
    """Do nothing: sockets do not count against a limit."""


def process_space() -> str:
    return ""


def wiped_on_fork() -> memoryview | None:
    return None


def call_with_signals_blocked[T](start: Callable[[], T]) -> T:
    return start()


def was_forked() -> bool:
    return False


def thread_exists(native_id: int | None) -> bool:
    return False


def resident_bytes() -> int:
    counters = _MemoryCounters()
    _memory_info(_this_process(), byref(counters), ctypes.sizeof(counters))
    return int(counters.working_set)


def count_open_files() -> int | None:
    return None


# ---------------------------------------------------------------------------------------------------- LMDB

LMDB_ENGINE: Final[int] = 0
"""LMDB 1.0 needs a kind of mapping that Wine lacks, so it could not be tested."""
LMDB_PAGE_BYTES: Final[int] = 4096
FILE_SPANS_MAP: Final[bool] = True
READER_COUNT_FORMAT: Final[str] = "@48xI"
READER_OWNER_FORMAT: Final[str] = "@iI"


def errno_of(code: int) -> int:
    return OSError(0, "", None, code).errno or code if code > 0 else code


def load_thread_id() -> Callable[[], int]:
    return _function("GetCurrentThreadId", DWORD)  # type: ignore[no-any-return]
