"""Finds and launches Chromium, and manages its profile folder and processes.

The browser has no network access: it runs in an empty network namespace where the
system allows that, and its flags route every request to a proxy that does not
exist. A browser for a web application has no namespace, and only the listed origins
bypass that proxy.
"""

import contextlib
import fcntl
import functools
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import urlsplit

from jaxlab.errors import UserError
from jaxlab.system.process import read_all_stats

EXECUTABLES = ("chromium-headless-shell", "chrome-headless-shell", "chromium")
"""In order of preference; a headless shell is faster and smaller."""
_WINDOWED_EXECUTABLES = ("chromium", "chromium-browser", "google-chrome")
_PREFIX = "jaxlab-chromium-"
_FLAGS = (
    "--disable-gpu",
    "--in-process-gpu",  # no separate GPU process, for faster screenshots
    "--remote-debugging-pipe",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-quic",
    "--disable-breakpad",
    "--disable-dev-shm-usage",
    "--disable-extensions",
    "--disable-smooth-scrolling",
    # Without the last three, a navigation reuses its frame and takes less CPU time.
    "--disable-features=Translate,MediaRouter,OptimizationHints,"
    "RenderDocument,BackForwardCache,PaintHolding",
    "--disable-background-timer-throttling",
    "--disable-renderer-backgrounding",
    "--disable-backgrounding-occluded-windows",
    # Partial rasterization changes pixels at rounded corners, which would make an
    # episode's first screenshot depend on the previous episode.
    "--disable-partial-raster",
    "--force-color-profile=srgb",
    # Match the font hinting of regular Chromium; the headless shell's default differs.
    "--font-render-hinting=slight",
    "--mute-audio",
    "--lang=en-US",
    "--js-flags=--max-old-space-size=512",
    "--force-webrtc-ip-handling-policy=disable_non_proxied_udp",
)
# A screenshot waits for the next frame, so uncap the frame rate. (On-demand frames,
# HeadlessExperimental.beginFrame, are slower and hang with 8 tabs.)
_SCREENSHOT_FLAGS = ("--disable-frame-rate-limit", "--disable-gpu-vsync")
_APPLICATION_FLAGS = (
    # A tab reports the requests and dialogs of only those frames in its own process.
    "--disable-site-isolation-trials",
    "--disable-popup-blocking",
    # Without a mouse, styles in `@media (hover: hover)` would not apply.
    "--blink-settings=primaryHoverType=2,availableHoverTypes=2,"
    "primaryPointerType=4,availablePointerTypes=4",
)


def parse_origin(url: str) -> str:
    """Returns "scheme://host:port" of an http or https URL; empty for anything else."""
    try:
        parts = urlsplit(url)
        default_port = {"http": 80, "https": 443}[parts.scheme]
        host = (parts.hostname or "").encode("idna").decode()
        port = parts.port
    except ValueError, KeyError:
        return ""
    if not re.fullmatch(r"[\w:][\w.:-]*", host):  # flags give * , and ; a meaning
        return ""
    host = f"[{host}]" if ":" in host else host
    return f"{parts.scheme}://{host}:{port or default_port}"


def _network_flags(origins: Sequence[str]) -> tuple[str, ...]:
    """Returns flags that block all but the origins and their WebSockets."""
    sockets = [origin.replace("http", "ws", 1) for origin in origins]
    hosts = "".join(f", EXCLUDE {urlsplit(origin).hostname}" for origin in origins)
    return (
        "--proxy-server=http://proxy.invalid",
        f"--proxy-bypass-list={';'.join(['<-loopback>', *origins, *sockets])}",
        f"--host-resolver-rules=MAP * ~NOTFOUND{hosts}",
    )


def find_browser(visible: bool = False) -> str:
    """Returns the path of `$CHROMIUM` or one of `EXECUTABLES`, or raises UserError.

    With `visible`, the browser must be able to open a window here.
    """
    override = os.environ.get("CHROMIUM")
    if visible:
        _require_window(override or "")
    defaults = _WINDOWED_EXECUTABLES if visible else EXECUTABLES
    for name in (override,) if override else defaults:
        if path := shutil.which(name):
            return path
    raise UserError(
        f"no browser {override!r} (environment variable CHROMIUM)"
        if override
        else "no browser: apt-get install -y chromium chromium-headless-shell "
        "(Debian), or set the environment variable CHROMIUM to its path"
    )


def _require_window(executable: str) -> None:
    has_display = os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY")
    if sys.platform == "linux" and not has_display:
        raise UserError(
            "the browser cannot be shown, because DISPLAY is not set; run this on a "
            "desktop, or without showing the browser"
        )
    if "headless" in Path(executable).name:
        raise UserError(
            f"the browser cannot be shown, because CHROMIUM is {executable}, which has "
            "no windows; set it to a full Chromium"
        )


@functools.cache
def network_isolation_prefix() -> tuple[str, ...]:
    """Returns a command prefix that disables networking; empty if not permitted."""
    candidates = (
        ("unshare", "--net"),
        ("unshare", "--user", "--map-current-user", "--net"),
    )
    for argv in candidates:
        with contextlib.suppress(OSError, subprocess.SubprocessError):
            subprocess.run((*argv, "true"), check=True, capture_output=True, timeout=5)
            return (shutil.which(argv[0]) or argv[0], *argv[1:])
    return ()


def launch_browser(
    path: str,
    profile: Path,
    origins: Sequence[str] = (),
    screenshots: bool = True,
    visible: bool = False,
) -> tuple[int, int, int]:
    """Launches the browser; returns its pid and the fds to read from and write to."""
    # Chromium's sandbox does not run as root.
    root = ("--no-sandbox",) if os.geteuid() == 0 else ()
    prefix = () if origins else network_isolation_prefix()
    flags = (*_FLAGS, *_network_flags(origins), *root, f"--user-data-dir={profile}")
    flags += _APPLICATION_FLAGS if origins else ()
    if visible:
        return _spawn((*prefix, path, *flags, "--no-startup-window"))
    flags += _SCREENSHOT_FLAGS if screenshots else ()
    return _spawn((*prefix, path, "--headless", *flags, "about:blank"))


def _spawn(argv: tuple[str, ...]) -> tuple[int, int, int]:
    """Spawns a process with pipes on fds 3 and 4; returns pid, read fd, write fd."""

    def relocate(descriptor: int) -> int:
        """Moves a descriptor to 10 or above, so that it cannot clash with 3 and 4."""
        copy = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, 10)
        os.close(descriptor)
        return copy

    child_read, parent_write = map(relocate, os.pipe())
    parent_read, child_write = map(relocate, os.pipe())
    actions = [
        (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
        (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
        (os.POSIX_SPAWN_OPEN, 2, os.devnull, os.O_WRONLY, 0),
        (os.POSIX_SPAWN_DUP2, child_read, 3),
        (os.POSIX_SPAWN_DUP2, child_write, 4),
    ]
    try:
        pid = os.posix_spawn(
            argv[0], argv, os.environ, file_actions=actions, setpgroup=0
        )
    finally:
        os.close(child_read)
        os.close(child_write)
    os.set_blocking(parent_write, False)
    return pid, parent_read, parent_write


def make_profile(prefix: str = _PREFIX) -> tuple[Path, int]:
    """Creates a temp folder and its lock fd; deletes folders of dead processes."""
    for old in Path(tempfile.gettempdir()).glob(f"{prefix}*"):
        with contextlib.suppress(OSError):
            lock_fd = os.open(old / "held", os.O_RDWR)
            try:
                fcntl.flock(lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(old, ignore_errors=True)
            finally:
                os.close(lock_fd)
    folder = Path(tempfile.mkdtemp(prefix=prefix))
    lock_fd = os.open(folder / "new", os.O_RDWR | os.O_CREAT, 0o600)
    fcntl.flock(lock_fd, fcntl.LOCK_EX)
    (folder / "new").rename(folder / "held")  # unlocked, it would look stale
    return folder, lock_fd


def list_process_group(pid: int) -> list[int]:
    """Returns the pids of a process group and of all their descendants."""
    stats = read_all_stats()
    pids = {pid} | {other for other, stat in stats.items() if stat.group == pid}
    while children := {p for p, stat in stats.items() if stat.parent in pids} - pids:
        pids |= children
    return sorted(pids)
