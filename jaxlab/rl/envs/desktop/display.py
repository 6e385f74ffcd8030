"""A virtual X11 display: Xvfb for the framebuffer, and xdotool for input."""

import contextlib
import os
import re
import secrets
import shutil
import socket
import struct
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from jaxlab.errors import UserError
from jaxlab.rl.envs.api import Crash
from jaxlab.rl.envs.gestures import (
    ButtonDown,
    ButtonUp,
    Click,
    Drag,
    Gesture,
    KeyDown,
    KeyUp,
    Move,
    Point,
    Press,
    Scroll,
    Series,
    Type,
    Wait,
)
from jaxlab.rl.envs.web.chromium import make_profile
from jaxlab.system.process import read_state
from jaxlab.system.process_tree import find_marked, kill_marked, watchdog

PACKAGES = {
    "Xvfb": "xvfb",
    "xdotool": "xdotool",
    "xkbcomp": "x11-xkb-utils",
    "matchbox-window-manager": "matchbox-window-manager",
}
"""The Debian package of each executable that a display needs."""
_BUTTONS = {"left": "1", "middle": "2", "right": "3", "back": "8", "forward": "9"}
_SPARE_KEYCODES = range(208, 255)
"""Unused keycodes, which are remapped to type non-ASCII characters."""
_KEYMAP = """xkb_keymap {
  xkb_keycodes { include "evdev+aliases(qwerty)" };
  xkb_types { include "complete" };
  xkb_compatibility { include "complete" };
  xkb_symbols { include "pc+us+inet(evdev)" %s };
};"""
_WINDOW_SHORTCUTS = "<alt>Tab=next\n<alt><shift>Tab=prev\n<alt>f4=close\n"
"""The window manager's keys. Its defaults would also take Alt+C, Alt+D, F11 and others,
which programs use for their menus and buttons."""
_HANG_TIMEOUT_S = 20.0
"""Seconds until an unresponsive program is considered hung."""


def require_programs(packages: Mapping[str, str]) -> None:
    """Raises UserError if an executable is missing; `packages` maps each to its deb."""
    if missing := [name for name in packages if shutil.which(name) is None]:
        to_install = " ".join(sorted({packages[name] for name in missing}))
        raise UserError(
            f"no program {', '.join(missing)}: "
            f"apt-get install -y --no-install-recommends {to_install} (Debian)"
        )


class Display:
    """A private Xvfb display, sized in pixels, and its programs; not thread-safe.

    Main windows are maximized, with dialogs on top. Clients need its Xauthority file,
    and it opens no TCP port. Its programs are killed on `close`, on leaving a `with`
    block, and when this process dies.

    Raises:
        UserError: if Xvfb or another required program is not installed.
        Crash: if Xvfb fails to start.
    """

    def __init__(self, width: int = 640, height: int = 480) -> None:
        require_programs(PACKAGES)
        self.width = width
        self.height = height
        self._remapped: set[str] = set()
        self._children: list[subprocess.Popen[bytes]] = []
        with contextlib.ExitStack() as stack:
            self.folder, lock_fd = make_profile("jaxlab-desktop-")
            stack.callback(os.close, lock_fd)
            stack.callback(shutil.rmtree, self.folder, ignore_errors=True)
            self._display_marker = f"JAXLAB_DESKTOP={secrets.token_hex(8)}"
            stack.enter_context(watchdog(self._display_marker))
            stack.callback(self._reap)
            stack.callback(kill_marked, self._display_marker)
            self.variables = self._start_server(stack)
            self._framebuffer = self._map_framebuffer()
            self._start_window_manager()
            self._program_marker = f"JAXLAB_PROGRAM={secrets.token_hex(8)}"
            self._cleanup = stack.pop_all()

    def _start_server(self, stack: contextlib.ExitStack) -> dict[str, str]:
        """Starts Xvfb and returns the environment variables for its clients."""
        authority = self.folder / "authority"
        authority.touch(0o600)
        cookie = secrets.token_bytes(16)
        authority.write_bytes(_encode_xauth_entry(cookie))
        name, _, value = self._display_marker.partition("=")
        variables = {name: value, "XAUTHORITY": str(authority)}
        size = f"{self.width}x{self.height}x24"
        server = subprocess.Popen(
            ["Xvfb", "-displayfd", "1", "-screen", "0", size, "-noreset"]
            + ["-nolisten", "tcp", "-auth", str(authority), "-fbdir", str(self.folder)],
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        stack.callback(_stop_server, server)
        self._children = [server]
        assert server.stdout is not None
        with server.stdout as stdout:
            number = stdout.readline().decode().strip()
        if not number:
            raise Crash(f"Xvfb exited with status {server.wait()}")
        # Unlike Xlib, python-xlib does not accept a wildcard host entry.
        host = socket.gethostname().encode()
        with authority.open("ab") as file:
            file.write(_encode_xauth_entry(cookie, 256, host, number.encode()))
        return variables | {"DISPLAY": f":{number}"}

    def _start_window_manager(self) -> None:
        shortcuts = self.folder / "shortcuts"
        shortcuts.write_text(_WINDOW_SHORTCUTS)
        options = ["-use_titlebar", "no", "-kbdconfig", str(shortcuts)]
        self._spawn(["matchbox-window-manager", *options], os.environ)

    def _map_framebuffer(self) -> np.ndarray:
        """Memory-maps Xvfb's framebuffer, a file in XWD format, as RGB."""
        file = self.folder / "Xvfb_screen0"
        header = np.fromfile(file, ">u4", 25)
        row_bytes = int(header[12])
        start = int(header[0] + 12 * header[19])
        shape = self.height, row_bytes // 4, 4
        pixels = np.memmap(file, np.uint8, "r", start, shape)
        return pixels[:, : self.width, 2::-1]

    def __enter__(self) -> Display:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Kills all programs and the X server; thread-safe and idempotent."""
        self._cleanup.close()

    def launch(
        self,
        command: Sequence[str],
        variables: Mapping[str, str] | None = None,
        *,
        cwd: str | Path | None = None,
    ) -> None:
        """Starts a program as a terminal does, and waits until it has drawn its window.

        Args:
            command: the program and its arguments. It may be a launcher that starts the
                application in the background, and exits with status 0.
            variables: its environment, to which the display's is added; None: this
                process's.
            cwd: its working folder; None: this process's.

        Raises:
            Crash: if the program exits with an error, or nothing is drawn within 20 s.
        """
        name, _, value = self._program_marker.partition("=")
        variables = os.environ if variables is None else variables
        before = self.settle()
        deadline = time.monotonic() + _HANG_TIMEOUT_S
        program = self._spawn(command, {**variables, name: value}, cwd)
        while np.array_equal(self.screenshot(), before):
            # Status 0 is no failure: a fork or a running instance may draw the window.
            if status := program.poll():
                raise Crash(f"{command[0]} did not start: its exit status is {status}")
            if time.monotonic() > deadline:
                raise Crash(
                    f"{command[0]} did not start: it drew no window within "
                    f"{_HANG_TIMEOUT_S:g} s"
                )
            time.sleep(0.02)
        self.settle(quiet=0.2, patience=3.0)

    def clear(self) -> None:
        """Kills all launched programs and their descendants."""
        kill_marked(self._program_marker)

    def _list_pids(self) -> set[int]:
        """Returns the display's processes, including those that a launcher forked."""
        children = {child.pid for child in self._children}
        return children.union(find_marked(self._program_marker))

    def _reap(self) -> None:
        for program in self._children:
            program.wait()

    def _spawn(
        self,
        command: Sequence[str],
        variables: Mapping[str, str],
        cwd: str | Path | None = None,
    ) -> subprocess.Popen[bytes]:
        program = subprocess.Popen(
            [*command],
            env={**variables, **self.variables},
            cwd=cwd,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        self._children = [p for p in self._children if p.poll() is None] + [program]
        return program

    def screenshot(self) -> np.ndarray:
        """Returns the screen, with the pointer, as uint8 [height, width, 3]."""
        return np.ascontiguousarray(self._framebuffer)

    def act(self, gesture: Gesture) -> None:
        """Performs a gesture; `Look`, `Done` and `Ask` are no-ops.

        Raises ValueError for an unknown key, and `Crash` if the display dies or hangs.
        """
        if isinstance(gesture, Series):
            for part in gesture.gestures:
                self.act(part)
                self.settle()  # the next one may need a window that this one opens
        elif isinstance(gesture, Wait):
            time.sleep(gesture.seconds)
        elif isinstance(gesture, Type):
            for chunk in _split_text(gesture.text):
                self._remap_keys(chunk)
                self.run_xdotool("type", "--delay", "4", "--", chunk)
        elif args := to_xdotool_args(gesture):
            self.run_xdotool(*args)

    def _remap_keys(self, text: str) -> None:
        """Maps the text's non-ASCII characters to spare keycodes.

        xdotool would remap one key for each character in turn, and a program that
        handles the remapping late would read the wrong character.
        """
        non_ascii = _find_non_ascii(text)
        if non_ascii <= self._remapped:
            return
        if self._remapped:  # programs must first read the keys of the old mapping
            self.settle(patience=3.0)
        keys = zip(_SPARE_KEYCODES, sorted(non_ascii), strict=False)
        symbols = "".join(f"key <I{k}> {{ [ U{ord(c):04X} ] }};" for k, c in keys)
        self._run_tool(
            ["xkbcomp", "-w0", "-", self.variables["DISPLAY"]], _KEYMAP % symbols
        )
        self._remapped = non_ascii

    def run_xdotool(self, *args: str) -> str:
        """Runs xdotool and returns its output; raises like `act`."""
        return self._run_tool(["xdotool", *args])

    def _run_tool(self, command: list[str], stdin: str = "") -> str:
        try:
            result = subprocess.run(
                command,
                env=os.environ | self.variables,
                input=stdin,
                capture_output=True,
                timeout=_HANG_TIMEOUT_S,
                text=True,
            )
        except subprocess.TimeoutExpired:
            raise Crash("the display does not respond") from None
        if match := re.search("No such key name '(.*)'", result.stderr):
            raise ValueError(f"no key {match[1]!r}; use the name of an X11 keysym")
        if result.returncode:
            raise Crash(f"{command[0]}: {result.stderr.strip()[:200]}")
        return result.stdout

    def settle(self, quiet: float = 0.06, patience: float = 1.0) -> np.ndarray:
        """Returns a screenshot once programs and screen are idle for `quiet` seconds.

        A stable screen alone is not enough: a slow program still shows its old frame.
        After `patience` seconds, the current frame is returned.
        """
        pids = self._list_pids()  # only once, since it reads all of /proc
        frame = self.screenshot()
        last_change = time.monotonic()
        deadline = last_change + patience
        while (now := time.monotonic()) < deadline and now - last_change < quiet:
            time.sleep(0.015)
            latest = self.screenshot()
            is_busy = any(read_state(pid)[0] in ("R", "D") for pid in pids)
            if is_busy or not np.array_equal(latest, frame):
                frame = latest
                last_change = time.monotonic()
        return frame


def to_xdotool_args(gesture: Gesture) -> list[str]:
    """Converts a gesture to xdotool arguments; empty for `Type` and non-input ones."""
    match gesture:
        case Move(at):
            return _move_args(at)
        case Click(at, button, times, held_keys):
            click = ["click", "--repeat", str(times), "--delay", "40", _BUTTONS[button]]
            return _with_keys_held(held_keys, _move_args(at) + click)
        case ButtonDown(at, button):
            return _move_args(at) + ["mousedown", _BUTTONS[button]]
        case ButtonUp(at, button):
            return _move_args(at) + ["mouseup", _BUTTONS[button]]
        case Drag(path, button, held_keys):
            return _with_keys_held(held_keys, _drag_args(path, _BUTTONS[button]))
        case Scroll(at, down, right, held_keys):
            # X reports each direction of the wheel as a button.
            vertical = _wheel_args(down, backward="4", forward="5")
            horizontal = _wheel_args(right, backward="6", forward="7")
            return _with_keys_held(held_keys, _move_args(at) + vertical + horizontal)
        case Press(keys, times, seconds):
            pause = ["sleep", str(seconds)] if seconds else []
            return _with_keys_held(keys, pause) * times
        case KeyDown(keys):
            return [arg for key in keys for arg in ("keydown", key)]
        case KeyUp(keys):
            return [arg for key in reversed(keys) for arg in ("keyup", key)]
    return []


def _wheel_args(notches: int, backward: str, forward: str) -> list[str]:
    """Returns a click per notch, of the button `backward` if `notches` is negative."""
    if not notches:
        return []
    button = forward if notches > 0 else backward
    return ["click", "--repeat", str(abs(notches)), "--delay", "10", button]


def _find_non_ascii(text: str) -> set[str]:
    return {character for character in text if ord(character) > 126}


def _split_text(text: str) -> list[str]:
    """Splits text so that each chunk's non-ASCII characters fit the spare keycodes."""
    chunks = [""] if text else []
    non_ascii = set()
    # xdotool maps "\n" to the Linefeed key, which few programs handle.
    for character in text.replace("\0", "").replace("\n", "\r"):
        non_ascii |= _find_non_ascii(character)
        if len(non_ascii) > len(_SPARE_KEYCODES):
            chunks = [*chunks, ""]
            non_ascii = _find_non_ascii(character)
        chunks[-1] += character
    return chunks


def _move_args(at: Point | None) -> list[str]:
    return [] if at is None else ["mousemove", str(at.x), str(at.y)]


def _drag_args(path: Sequence[Point], button: str) -> list[str]:
    """Returns a drag with intermediate points, since programs need motion events."""
    first = [] if len(path) == 1 else _move_args(path[0])
    args = [*first, "mousedown", button]
    for start, end in zip(path[:-1] or path, path[1:] or path, strict=True):
        for t in (0.1, 0.5, 1.0):
            x, y = (round(a + t * (b - a)) for a, b in zip(start, end, strict=True))
            args += [*_move_args(Point(x, y)), "sleep", "0.01"]
    return [*args, "mouseup", button]


def _with_keys_held(keys: Sequence[str], args: list[str]) -> list[str]:
    chord = tuple(keys)
    return to_xdotool_args(KeyDown(chord)) + args + to_xdotool_args(KeyUp(chord))


def _encode_xauth_entry(
    cookie: bytes, family: int = 0xFFFF, host: bytes = b"", number: bytes = b""
) -> bytes:
    """Encodes an Xauthority entry; by default for any host and display."""
    entry = struct.pack(">H", family)
    for field in (host, number, b"MIT-MAGIC-COOKIE-1", cookie):
        entry += struct.pack(">H", len(field)) + field
    return entry


def _stop_server(server: subprocess.Popen[bytes]) -> None:
    """Stops Xvfb with SIGTERM first, so that it removes its lock and socket."""
    server.terminate()
    try:
        server.wait(3.0)
    except subprocess.TimeoutExpired:
        server.kill()
        server.wait()
