"""Reads the stacks of another Python process from `/proc/PID/mem`.

The process runs no code for this and is not paused, so it cannot be harmed. A signal to
`faulthandler` would crash it if one of its threads were running Python code. The price
is a table of CPython's structures, and that a running thread's stack may be inexact.
"""

import contextlib
import os
import re
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

READ_ATTEMPTS = 10
"""Attempts to read a structure that the process is changing."""
MAX_LIST_LENGTH = 4096
"""A linked list with more threads or frames is truncated; it may be a cycle."""
MAX_READ_BYTES = 2**24
"""A larger size must have come from freed memory."""


class Frame(NamedTuple):
    """A stack frame."""

    function: str
    file: str
    line: int
    """0 in native code."""


class Layout(NamedTuple):
    """Offsets of fields in the structures of a 64-bit CPython (`Include/internal`)."""

    interpreters: int  # _PyRuntimeState.interpreters.head
    threads: int  # PyInterpreterState.threads.head
    next_thread: int  # PyThreadState.next
    frame: int  # PyThreadState.current_frame, earlier cframe
    caller: int  # _PyInterpreterFrame.previous
    code: int  # _PyInterpreterFrame.f_executable, earlier f_code
    instruction: int  # _PyInterpreterFrame.instr_ptr, earlier prev_instr
    owner: int  # _PyInterpreterFrame.owner
    file: int  # PyCodeObject.co_filename
    function: int  # PyCodeObject.co_name
    line_table: int  # PyCodeObject.co_linetable
    first_line: int  # PyCodeObject.co_firstlineno
    bytecode: int  # PyCodeObject.co_code_adaptive
    text: int  # sizeof(PyASCIIObject)
    cframe: int | None = None  # _PyCFrame.current_frame


LAYOUTS = {
    11: Layout(40, 16, 8, 56, 48, 32, 56, 69, 112, 120, 136, 72, 184, 48, cframe=8),
    12: Layout(40, 72, 8, 56, 8, 0, 56, 70, 112, 120, 136, 68, 192, 40, cframe=0),
}
"""By minor version."""
DEBUG_OFFSETS = {
    13: (40, 72, 168, 184, 232, 240, 248, 264, 280, 288, 304, 312, 344, 560),
    14: (40, 72, 192, 208, 256, 264, 272, 288, 320, 328, 344, 352, 384, 640),
    15: (40, 72, 192, 208, 320, 328, 336, 352, 384, 392, 408, 416, 448, 736),
}
"""Where later versions publish each field of `Layout`, in `_Py_DebugOffsets`."""
_FREE_THREADED = 16  # _Py_DebugOffsets.free_threaded
_LENGTH = 16  # of a str or bytes object
_BYTES_DATA = 32
_STR_FLAGS = 32
_OWNED_BY_GENERATOR = 1
_OWNED_BY_C = 3  # and above: the frame only marks a call from native code
_DYNAMIC_SYMBOLS = 11  # an ELF section's type
_FIXED_ADDRESS = 2  # an ELF file's type
_LINE_ENTRY = re.compile(rb"[\x80-\xff][\x00-\x7f]*")
_READ_ERRORS = (OSError, ValueError, LookupError, OverflowError, struct.error)


def read_stacks(pid: int, max_threads: int, max_frames: int) -> list[list[Frame]]:
    """Returns a process's stacks, with the main thread and the innermost call first.

    The result is [] unless this is a known version of CPython whose memory may be read.
    Ubuntu's default allows that for a process's ancestors.
    """
    with contextlib.suppress(*_READ_ERRORS), open(f"/proc/{pid}/mem", "rb") as file:
        runtime, version = _find_runtime(pid)
        interpreter = _Interpreter(_Reader(file.fileno()), runtime, version)
        threads = interpreter.list_threads()[:max_threads]
        main, *others = (interpreter.read_stack(t, max_frames) for t in threads)
        if main is not None:
            return [main, *filter(None, others)]
    return []


class _Reader(NamedTuple):
    """Reads values at addresses of a file or of a process's memory."""

    descriptor: int

    def read(self, address: int, size: int) -> bytes:
        if size > MAX_READ_BYTES:
            raise ValueError(f"implausible size: {size}")
        return os.pread(self.descriptor, size, address)

    def read_int(self, address: int, size: int = 8) -> int:
        return int.from_bytes(self.read(address, size), "little")

    def unpack(self, address: int, layout: str) -> tuple[int, ...]:
        return struct.unpack(layout, self.read(address, struct.calcsize(layout)))

    def follow(self, address: int, link: int) -> Iterator[int]:
        """Yields the nodes of a linked list, whose pointers are at offset `link`."""
        for _ in range(MAX_LIST_LENGTH):
            if not address:
                return
            yield address
            address = self.read_int(address + link)


def _find_runtime(pid: int) -> tuple[int, int]:
    """Returns the addresses of `_PyRuntime` and `Py_Version` in a process."""
    executable = f"/proc/{pid}/exe"
    executable_path = os.readlink(executable)
    for line in os.fsdecode(Path(f"/proc/{pid}/maps").read_bytes()).splitlines():
        span, _, offset, *_, path = line.split(maxsplit=5)
        is_library = "/libpython3" in path
        if int(offset, 16) or not (is_library or path == executable_path):
            continue
        start = int(span.partition("-")[0], 16)
        binary = f"/proc/{pid}/root{path}" if is_library else executable
        with contextlib.suppress(KeyError), open(binary, "rb") as file:
            symbols = _read_symbols(_Reader(file.fileno()), start)
            return symbols[b"_PyRuntime"], symbols[b"Py_Version"]
    raise LookupError(f"process {pid} is not Python")


def _read_symbols(elf: _Reader, start: int) -> dict[bytes, int]:
    """Returns the addresses that an ELF file exports, if it is loaded at `start`."""
    file_type, table, stride, count = elf.unpack(0, "<16xH22xQ10xHH")
    base = 0 if file_type == _FIXED_ADDRESS else start
    sections = [elf.unpack(table + i * stride, "<4xI16xQQI") for i in range(count)]
    by_type = {section[0]: section for section in sections}
    _, offset, size, names_index = by_type[_DYNAMIC_SYMBOLS]
    _, names_offset, names_size, _ = sections[names_index]
    names = elf.read(names_offset, names_size)
    return {
        names[name : names.index(0, name)]: base + address
        for name, address in struct.iter_unpack("<I4xQ8x", elf.read(offset, size))
        if address
    }


class _Interpreter:
    """The main interpreter of another process."""

    def __init__(self, memory: _Reader, runtime: int, version: int) -> None:
        self._memory = memory
        self._runtime = runtime
        _, _, minor, _ = memory.read(version, 4)
        if minor in LAYOUTS:
            self._layout = LAYOUTS[minor]
        elif memory.read_int(runtime + _FREE_THREADED):
            raise LookupError("the objects of a free-threaded build differ")
        else:
            offsets = (memory.read_int(runtime + at) for at in DEBUG_OFFSETS[minor])
            self._layout = Layout(*offsets)

    def list_threads(self) -> list[int]:
        """Returns the addresses of the thread states, oldest first."""
        memory = self._memory
        layout = self._layout
        main = memory.read_int(self._runtime + layout.interpreters + 8)  # after `head`
        previous: list[int] = []
        for _ in range(READ_ATTEMPTS):
            with contextlib.suppress(*_READ_ERRORS):
                newest = memory.read_int(main + layout.threads)
                threads = [*memory.follow(newest, layout.next_thread)][::-1]
                # A thread that ends meanwhile can cut the main thread off the list.
                if threads[:1] == previous[:1]:
                    return threads
                previous = threads
        return []

    def read_stack(self, thread: int, max_frames: int) -> list[Frame] | None:
        """Returns a thread's stack; None if it has ended, or changes too fast."""
        previous = None
        for _ in range(READ_ATTEMPTS):
            with contextlib.suppress(*_READ_ERRORS):
                # Calls change quickly and code does not, so read all calls first.
                calls = self._read_calls(thread)
                # A call that returns meanwhile can cut the outermost ones off.
                outermost = [code for code, _ in calls[-1:]]
                if outermost == previous:
                    frames = [self._read_frame(*call) for call in calls[:max_frames]]
                    return [frame for frame in frames if frame.line]  # no trampolines
                previous = outermost
        return None

    def _read_calls(self, thread: int) -> list[tuple[int, int]]:
        """Returns the address of each frame's code object and current instruction."""
        memory = self._memory
        layout = self._layout
        innermost = memory.read_int(thread + layout.frame)
        if layout.cframe is not None:
            innermost = memory.read_int(innermost + layout.cframe)
        calls = []
        owner = None
        for frame in memory.follow(innermost, layout.caller):
            data = memory.read(frame, layout.owner + 1)
            owner = data[layout.owner]
            (code,) = struct.unpack_from("<Q", data, layout.code)
            (instruction,) = struct.unpack_from("<Q", data, layout.instruction)
            if owner < _OWNED_BY_C:
                calls.append((code & ~3, instruction))  # the low bits are tags
        if owner == _OWNED_BY_GENERATOR:
            raise ValueError("a generator has yielded, and lost its callers")
        return calls

    def _read_frame(self, code: int, instruction: int) -> Frame:
        memory = self._memory
        layout = self._layout
        function = self._read_str(memory.read_int(code + layout.function))
        file = self._read_str(memory.read_int(code + layout.file))
        address = memory.read_int(code + layout.line_table)
        table = memory.read(address + _BYTES_DATA, memory.read_int(address + _LENGTH))
        first_line = memory.read_int(code + layout.first_line, 4)
        offset = instruction - code - layout.bytecode
        return Frame(function, file, find_line(table, first_line, offset))

    def _read_str(self, address: int) -> str:
        flags = self._memory.read_int(address + _STR_FLAGS, 1)
        width = flags >> 2 & 7
        is_ascii = flags >> 6 & 1
        encoding = {1: "latin-1", 2: "utf-16-le", 4: "utf-32-le"}[width]
        header = self._layout.text
        if not is_ascii:
            header += 24 if self._layout is LAYOUTS[11] else 16  # cached encodings
        size = width * self._memory.read_int(address + _LENGTH)
        return self._memory.read(address + header, size).decode(encoding, "replace")


def find_line(table: bytes, first_line: int, offset: int) -> int:
    """Returns the line of the instruction at a byte offset, given `co_linetable`.

    CPython's own decoder trusts its input, which here may be freed memory.
    """
    line = first_line
    for entry in _LINE_ENTRY.finditer(table):
        head, *rest = entry[0]
        form = head >> 3 & 15
        if form in (11, 12):  # one or two lines further
            line += form - 10
        elif form in (13, 14):  # any distance
            line += _decode_signed(rest)
        offset -= 2 * ((head & 7) + 1)
        if offset < 0:
            return line
    raise ValueError("the instruction is not in this code")


def _decode_signed(data: list[int]) -> int:
    """Decodes a 32-bit integer with six bits a byte, whose lowest bit is the sign."""
    value = 0
    for i, byte in enumerate(data[:6]):
        value |= (byte & 63) << 6 * i
        if not byte & 64:
            break
    return -(value >> 1) if value & 1 else value >> 1
