"""The process that runs Lua. It is started with this file's path, and imports nothing of the package.

It reads frames from its standard input and writes frames to its standard output: a length of 4 bytes, one letter, and
the payload. It answers each order (``O``) with any number of questions about the database (``C``, each of which waits
for an answer) and one result (``R``) or failure (``X``). Its first frame says that it is ready (``K``), or why it is
not (``E``). It has no other channel, and exits when its input closes.

Each script gets its own Lua state, which is destroyed before the result is sent, so nothing carries over to the next
script. Scripts can reach no Python object: the Lua wrapper (``lua/``) keeps its one callback private. If a script
escapes from Lua anyway, resource limits keep the process from opening files or sockets, and from forking. Only the
seccomp filter, where Linux has it, also keeps it from executing another program and from sending signals.
"""

import os
import struct
import sys
from collections.abc import Callable, Sequence
from typing import Any, Final, NoReturn

_LENGTH: Final = struct.Struct("<I")
_ORDER: Final = struct.Struct("<II")
"""The header of an order: the memory limit in bytes, and the processor limit in seconds."""
_MIB: Final = 2**20
_PRELUDE: Final = ("values.lua", "database.lua", "sandbox.lua")
"""Parts of one chunk, in this order."""
LUA51: Final = b"5"
"""Begins the request of a Redis client's script that should run in Lua 5.1."""


_NOBODY: Final = 65534
_MACHINES: Final = {"x86_64": (0, 0xC000003E), "aarch64": (1, 0xC00000B7)}
"""Each machine's column in the tables below, and the kernel's number for its architecture."""
_PRLIMIT64: Final = (302, 261)
_REFUSED_CALLS: Final[dict[str, tuple[int, int | None]]] = {
    "clone": (56, 220),
    "fork": (57, None),
    "vfork": (58, None),
    "execve": (59, 221),
    "execveat": (322, 281),
    "clone3": (435, 435),
    "ptrace": (101, 117),
    "process_vm_readv": (310, 270),
    "process_vm_writev": (311, 271),
    "kill": (62, 129),
    "tkill": (200, 130),
    "tgkill": (234, 131),
    "pidfd_open": (434, 434),
    "pidfd_send_signal": (424, 424),
    "open": (2, None),
    "creat": (85, None),
    "openat": (257, 56),
    "openat2": (437, 437),
    "open_by_handle_at": (304, 265),
    "socket": (41, 198),
    "socketpair": (53, 199),
    "io_uring_setup": (425, 425),
    "memfd_create": (319, 279),
    "unshare": (272, 97),
    "setns": (308, 268),
    "mount": (165, 40),
    "bpf": (321, 280),
    "setrlimit": (160, 164),
}
"""The numbers of the system calls that a worker may not make. None: the machine has no such call."""


def read_frame() -> bytes:
    """Return the next frame from the host. The process ends if there is none."""
    (length,) = _LENGTH.unpack(_read(_LENGTH.size))
    return _read(length)


def _read(size: int) -> bytes:
    """Read exactly ``size`` bytes from standard input. The process ends if the host has closed it."""
    parts: list[bytes] = []
    while size:
        data = os.read(0, min(size, _MIB))
        if not data:
            os._exit(0)
        parts.append(data)
        size -= len(data)
    return b"".join(parts)


def write_frame(letter: bytes, data: bytes) -> None:
    """Send a frame to the host."""
    unsent = memoryview(_LENGTH.pack(len(data) + 1) + letter + data)
    while unsent:
        unsent = unsent[os.write(1, unsent) :]


def ask(question: bytes) -> bytes:
    """Send a database call from Lua to the host, and return the answer.

    It must not raise, because Lua would then catch a Python object. So any error here ends the process.
    """
    try:
        write_frame(b"C", question)
        return read_frame()
    except BaseException:
        os._exit(3)


def refuse_attribute(owner: Any, name: Any, is_setting: bool) -> NoReturn:
    """Deny Lua access to attributes of Python objects. This is a second defence: scripts get no such objects."""
    raise AttributeError("scripts have no Python")


class Interpreter:
    """One version of Lua with the shipped files, which are read before the process gives up opening files.

    Arguments:
        lua: lupa's module for the version.
        prelude: the files in ``lua/`` that begin and end each script.
        libraries: the folders in ``library/``, or None for all. Each of their files returns a table of functions.

    Attributes:
        index: a line ``library.function file`` for each function.
    """

    def __init__(self, lua: Any, prelude: Sequence[str] = _PRELUDE, libraries: Sequence[str] | None = None) -> None:
        package_folder = os.path.dirname(os.path.abspath(__file__))
        runtime_class = lua.LuaRuntime
        self._lua = lua
        self._prelude = compiled(b"".join(_source(package_folder, "lua", name) for name in prelude), runtime_class)
        self._sources: dict[bytes, bytes] = {}
        library_folder = os.path.join(package_folder, "library")
        index_lines = []
        for library in libraries or sorted(os.listdir(library_folder)):
            for name in sorted(os.listdir(os.path.join(library_folder, library))):
                source = _source(library_folder, library, name)
                path = f"{library}/{name}".encode()
                self._sources[path] = compiled(source, runtime_class, path)
                # Running the file once shows which functions it defines.
                functions = runtime_class(encoding=None).execute(source)
                index_lines += [b"%s.%s %s" % (library.encode(), function, path) for function in sorted(functions)]
        self.index = b"\n%s\n" % b"\n".join(index_lines)

    def fetch(self, path: bytes) -> bytes:
        """Return a file's bytecode, or empty bytes. Lua calls this, so it must not raise."""
        return self._sources.get(path, b"") if isinstance(path, bytes) else b""

    def run(self, request: bytes, memory_bytes: int) -> bytes:
        """Run one script in a Lua state of its own. Returns its final frame: ``R`` and the result, or ``X`` and a failure."""
        lua = self._lua
        seed = int.from_bytes(os.urandom(6), "little")
        try:
            # These options keep Python out of the script's reach, and limit its memory.
            runtime = lua.LuaRuntime(
                encoding=None,
                register_eval=False,
                register_builtins=False,
                unpack_returned_tuples=False,
                attribute_filter=refuse_attribute,
                max_memory=memory_bytes,
            )
            # The prelude runs the request. It calls ask() for each db method, and fetch() for a library file that the
            # index names.
            final_frame: bytes = runtime.execute(self._prelude, ask, self.fetch, self.index, request, seed)
        except lua.LuaMemoryError, MemoryError:
            return b"Xlimit\0not enough memory"
        except lua.LuaError as error:
            return b"Xfailed\0" + str(error).encode(errors="replace")[:1000]
        return final_frame


def run(order: bytes, lua54: Interpreter, lua51: Interpreter) -> tuple[bytes, bytes]:
    """Run an order, as ``pool.py`` makes it. Returns the letter and the content of the script's final frame."""
    memory_bytes, cpu_s = _ORDER.unpack_from(order)
    _limit_cpu(cpu_s)
    request = order[_ORDER.size :].removeprefix(LUA51)
    final_frame = lua51.run(request, memory_bytes) if order.startswith(LUA51, _ORDER.size) else None
    if final_frame is None or final_frame.startswith(b"Xsyntax"):  # the script may use the syntax of Lua 5.4
        final_frame = lua54.run(request, memory_bytes)
    return final_frame[:1], final_frame[1:]


# ------------------------------------------------------------------------------------------------ limits of the process


def _limit(resource: Any, name: str, soft: int, hard: int) -> None:
    """Set the resource limit called ``name``, if the system has it. Neither value is raised above the current hard limit.

    ``resource`` is the standard module of that name.
    """
    resource_id = getattr(resource, name, None)
    if resource_id is None:
        return
    _, current_hard = resource.getrlimit(resource_id)
    if current_hard != resource.RLIM_INFINITY:
        soft, hard = min(soft, current_hard), min(hard, current_hard)
    try:
        resource.setrlimit(resource_id, (soft, hard))
    except OSError, ValueError:  # the other limits still apply
        return


def enter_sandbox(memory_bytes_max: int) -> None:
    """Permanently give up opening files and sockets and starting processes, and limit the process's memory.

    Arguments:
        memory_bytes_max: the most that any script may have.
    """
    import resource

    # The limit on the address space must include what the process uses already. Where that is unknown, none is set.
    used_bytes = 0
    try:
        with open("/proc/self/statm", "rb") as file:
            used_bytes = int(file.read().split()[0]) * resource.getpagesize()
    except OSError, ValueError:
        pass
    if used_bytes:
        # The factor leaves room for the frames on their way in and out, in addition to Lua's memory.
        address_space_bytes = used_bytes + 4 * memory_bytes_max + 64 * _MIB
        _limit(resource, "RLIMIT_AS", address_space_bytes, address_space_bytes)
    _limit(resource, "RLIMIT_CORE", 0, 0)
    _limit(resource, "RLIMIT_FSIZE", 0, 0)
    _limit(resource, "RLIMIT_NPROC", 0, 0)
    _limit(resource, "RLIMIT_NOFILE", 0, 0)


def confine(prctl: Any) -> bool:
    """Make sure that root and its capabilities do not bypass the limits.

    Arguments:
        prctl: what :func:`load_prctl` returned before the process gave up opening files.
    Returns:
        False if this process can still start others.
    """
    give_up_root()
    filter_system_calls(prctl)
    return not _can_fork()


def load_prctl() -> Any:
    """Return Linux's ``prctl``, None where there is none."""
    try:
        import ctypes

        prctl = ctypes.CDLL(None, use_errno=True).prctl
    except ImportError, OSError, AttributeError:
        return None
    prctl.argtypes = [ctypes.c_int, ctypes.c_ulong, ctypes.c_void_p, ctypes.c_ulong, ctypes.c_ulong]
    return prctl


def give_up_root() -> None:
    """Switch to the user ``nobody``, because root ignores the process limit and may raise its limits again."""
    if os.geteuid() == 0:
        try:
            os.setgroups([])
            os.setresgid(_NOBODY, _NOBODY, _NOBODY)
            os.setresuid(_NOBODY, _NOBODY, _NOBODY)
        except OSError:  # a container that has no such user
            return


def filter_system_calls(prctl: Any) -> None:
    """Make Linux refuse the system calls that start processes, open files or sockets, or act on other processes.

    Does nothing on another system, or on an architecture whose numbers for the calls are not listed here.

    Arguments:
        prctl: Linux's ``prctl``, from :func:`load_prctl`, or None.
    """
    machine = _MACHINES.get(os.uname().machine)
    if prctl is None or machine is None:
        return
    # Calls have other numbers on each architecture, and the tables have a column for each.
    column, architecture = machine
    prlimit = _PRLIMIT64[column]
    machine_numbers = [numbers[column] for numbers in _REFUSED_CALLS.values()]
    refused = [number for number in machine_numbers if number is not None]  # some architectures lack a call
    # Classic BPF over struct seccomp_data: the number of the call is at 0, the architecture at 4, the second argument at 24.
    load = 0x20
    jump_if_equal = 0x15
    jump_if_at_least = 0x35
    return_action = 0x06
    # An instruction is (opcode, how many to skip if true, how many if false, operand). The program has these steps:
    #
    #   3 instructions    load the architecture, refuse another one, and load the call's number
    #   1                 refuse x32 calls, which are the same calls under numbers from 0x40000000 on
    #   len(refused)      refuse each listed call
    #   3                 refuse prlimit64, unless its second argument is 0 (RLIMIT_CPU)
    #   2                 return "allow", and return "refuse"
    #
    # So each jump that refuses skips all the instructions between itself and the last one.
    instructions = [(load, 0, 0, 4), (jump_if_equal, 0, len(refused) + 6, architecture), (load, 0, 0, 0)]
    instructions.append((jump_if_at_least, len(refused) + 4, 0, 0x40000000))
    instructions += [(jump_if_equal, len(refused) + 3 - index, 0, number) for index, number in enumerate(refused)]
    instructions += [(jump_if_equal, 0, 2, prlimit), (load, 0, 0, 24), (jump_if_equal, 0, 1, 0)]
    instructions += [
        (return_action, 0, 0, 0x7FFF0000),  # allow
        (return_action, 0, 0, 0x00050000 | 1),  # refuse with EPERM
    ]
    import ctypes

    code = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *instruction) for instruction in instructions))
    program = ctypes.create_string_buffer(struct.pack("@HP", len(instructions), ctypes.addressof(code)))
    if prctl(38, 1, None, 0, 0) == 0:  # PR_SET_NO_NEW_PRIVS, without which only root may install a filter
        prctl(22, 2, program, 0, 0)  # PR_SET_SECCOMP with SECCOMP_MODE_FILTER


def _can_fork() -> bool:
    try:
        child = os.fork()
    except OSError:
        return False
    if child == 0:
        os._exit(0)
    os.waitpid(child, 0)
    return True


def _limit_cpu(cpu_s: int) -> None:
    """Limit the next script's processor time, in case the host dies and cannot kill this process."""
    import resource

    usage = resource.getrusage(resource.RUSAGE_SELF)
    _, hard_limit = resource.getrlimit(resource.RLIMIT_CPU)
    # The limit counts the whole life of the process, so the time used so far is added.
    _limit(resource, "RLIMIT_CPU", int(usage.ru_utime + usage.ru_stime) + 1 + cpu_s, hard_limit)


def serve(read: Callable[[], bytes], handle: Callable[[bytes], tuple[bytes, bytes]], warning: bytes = b"") -> None:
    """Run orders until the input ends.

    Arguments:
        read: returns the next order.
        handle: runs an order.
        warning: a warning about this process, to send to the host.
    """
    import gc

    write_frame(b"K", warning)
    while True:
        write_frame(*handle(read()))
        gc.collect(0)


def compiled(source: bytes, runtime_class: Any, name: bytes = b"(django-keyspace)") -> bytes:
    """Compile the package's own Lua. Users' scripts are always loaded as text, since forged bytecode is unsafe."""
    code: bytes = runtime_class(encoding=None).execute(
        b"local source, name = ... return string.dump(assert((loadstring or load)(source, '=' .. name)))", source, name
    )
    return code


def _source(*path: str) -> bytes:
    with open(os.path.join(*path), "rb") as file:
        return file.read()


def main(arguments: list[str]) -> None:
    """Start the worker.

    Arguments:
        arguments: the folder that contains lupa, and the memory limit for any script, in bytes.
    """
    lupa_folder, memory_bytes_max = arguments
    sys.path.append(lupa_folder)
    try:
        from lupa import lua51, lua54

        # Lua 5.1 serves only the scripts of Redis clients, with a prelude and a library of its own.
        interpreters = Interpreter(lua54), Interpreter(lua51, ["lua51.lua"], ["redis"])
        for interpreter in interpreters:
            interpreter.run(b"N", 16 * _MIB)  # a dry run, which triggers the lazy imports
        # Loaded first, because the sandbox allows no opening of files.
        prctl = load_prctl()
        enter_sandbox(int(memory_bytes_max))
        is_confined = confine(prctl)
    except Exception as error:
        write_frame(b"E", repr(error).encode(errors="replace"))
        return
    # The first frame warns the parent if this process can still start others.
    warning = b"" if is_confined else b"processes"
    serve(read_frame, lambda order: run(order, *interpreters), warning)


if __name__ == "__main__":
    main(sys.argv[1:])
