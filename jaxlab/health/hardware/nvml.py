"""Monitors NVIDIA GPUs for errors, throttling and degraded links, through NVML.

NVML (docs.nvidia.com/deploy/nvml-api) ships with the driver and needs no privileges.
It is called on a background thread, since a call about a broken GPU can take seconds.
"""

import collections
import contextlib
import ctypes
import functools
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import pynvml

from jaxlab.health.hardware.events import HardwareEvent, Rule
from jaxlab.health.hardware.xid import RESET_ACTIONS, xid_event

LIBRARY = "libnvidia-ml.so.1"
POLL_PERIOD_S = 10.0
"""Seconds between polls of the GPUs; XID errors are reported as they occur."""
# Masks of `nvmlClocksEventReason*`. A power cap (0x4) is normal at full load.
IDLE_REASON = 0x1  # GpuIdle
THERMAL_REASONS = 0x60  # SwThermalSlowdown and HwThermalSlowdown
HARDWARE_REASONS = 0x88  # HwSlowdown and HwPowerBrakeSlowdown


_MEMBER_BY_TYPE = {
    pynvml.NVML_VALUE_TYPE_DOUBLE: "dVal",
    pynvml.NVML_VALUE_TYPE_UNSIGNED_INT: "uiVal",
    pynvml.NVML_VALUE_TYPE_UNSIGNED_LONG: "ulVal",
    pynvml.NVML_VALUE_TYPE_UNSIGNED_LONG_LONG: "ullVal",
    pynvml.NVML_VALUE_TYPE_SIGNED_LONG_LONG: "sllVal",
    pynvml.NVML_VALUE_TYPE_SIGNED_INT: "siVal",
    pynvml.NVML_VALUE_TYPE_UNSIGNED_SHORT: "usVal",
}
"""The member of the union `nvmlValue_t` that is defined for each type."""
# The last three are the "error recovery and response flags" of
# docs.nvidia.com/deploy/a100-gpu-mem-error-mgmt. The others only count errors.
FIELDS = {
    pynvml.NVML_FI_DEV_ECC_DBE_VOL_TOTAL: Rule(
        "ecc", "failed", "had an uncorrectable memory error", 1
    ),
    pynvml.NVML_FI_DEV_NVLINK_RECOVERY_ERROR_COUNT_TOTAL: Rule(
        "nvlink", "slowed", "had to recover its NVLinks", 1
    ),
    pynvml.NVML_FI_DEV_PCIE_REPLAY_COUNTER: Rule(
        "pcie errors", "slowed", "is replaying PCIe packets", 100
    ),
    pynvml.NVML_FI_DEV_REMAPPED_PENDING: Rule(
        "xid 63", "note", "will remap a faulty memory row when it is reset"
    ),
    pynvml.NVML_FI_DEV_REMAPPED_FAILURE: Rule(
        "xid 64", "broken", "failed to remap a faulty memory row"
    ),
    pynvml.NVML_FI_DEV_GET_GPU_RECOVERY_ACTION: Rule(
        "xid 154", "broken", "requires a reset, or a reboot of its host"
    ),
}


class Gpu(NamedTuple):
    """A GPU that this process can access."""

    handle: Any
    index: int
    """Its index in `nvidia-smi`."""
    bus: str
    """Its PCI address, formatted as in the kernel log."""


def _call(name: str, *args: object) -> Any:
    """Calls a function of NVML; returns None if it fails or is not supported."""
    with contextlib.suppress(pynvml.NVMLError):
        return getattr(pynvml, name)(*args)
    return None


def _list_gpus() -> Iterator[Gpu]:
    for index in range(_call("nvmlDeviceGetCount") or 0):
        with contextlib.suppress(pynvml.NVMLError):  # a cgroup may deny access
            handle = pynvml.nvmlDeviceGetHandleByIndex(index)
            pci = pynvml.nvmlDeviceGetPciInfo(handle)
            yield Gpu(handle, index, f"{pci.domain:04x}:{pci.bus:02x}:{pci.device:02x}")


def _read_fields(gpu: Gpu) -> dict[int, int] | None:
    """Returns the values of the supported `FIELDS`; None if the GPU is lost."""
    try:
        fields = pynvml.nvmlDeviceGetFieldValues(gpu.handle, list(FIELDS))
    except pynvml.NVMLError as error:
        return None if _status(error) == pynvml.NVML_ERROR_GPU_IS_LOST else {}
    if any(f.nvmlReturn == pynvml.NVML_ERROR_GPU_IS_LOST for f in fields):
        return None
    return decode_fields(list(fields))


def decode_fields(fields: Iterable[Any]) -> dict[int, int]:
    """Returns the value of each `nvmlFieldValue_t` that has one of a known type."""
    return {
        field.fieldId: int(getattr(field.value, _MEMBER_BY_TYPE[field.valueType]))
        for field in fields
        if not field.nvmlReturn and field.valueType in _MEMBER_BY_TYPE
    }


def _status(error: pynvml.NVMLError) -> int:
    return vars(error)["value"]


def events_from_fields(
    bus: str, before: Mapping[int, int], after: Mapping[int, int]
) -> Iterator[HardwareEvent]:
    """Yields the events implied by two consecutive readings of a GPU's fields."""
    for field_id, value in after.items():
        rule = FIELDS[field_id]
        if rule.min_increase:
            applies = value - before.get(field_id, value) >= rule.min_increase
        elif field_id == pynvml.NVML_FI_DEV_GET_GPU_RECOVERY_ACTION:
            applies = value in RESET_ACTIONS
        else:
            applies = value != 0
        if applies:
            yield HardwareEvent(rule.kind, rule.text, rule.verdict, bus=bus)


def throttle_events(
    bus: str, query: Callable[..., int | None]
) -> Iterator[HardwareEvent]:
    """Yields an event for each reason why the GPU at `bus` runs below full speed.

    `query(name, *args)` calls an NVML getter for this GPU; it returns None on failure.
    """
    reasons = query("nvmlDeviceGetCurrentClocksEventReasons")
    if reasons is None:  # drivers before 535
        reasons = query("nvmlDeviceGetCurrentClocksThrottleReasons") or 0
    if reasons & THERMAL_REASONS:
        degrees = query("nvmlDeviceGetTemperature", pynvml.NVML_TEMPERATURE_GPU)
        text = "is throttled by heat"
        if degrees is not None:
            text += f", {degrees} C"
        yield HardwareEvent("heat", text, "slowed", bus=bus)
    elif reasons & HARDWARE_REASONS:
        text = "is throttled in hardware, by a power brake or by heat"
        yield HardwareEvent("power", text, "slowed", bus=bus)
    links = {"Width": "has {} lanes of PCIe, not {}"}
    if not reasons & IDLE_REASON:  # an idle GPU slows its link to save power
        links["Generation"] = "uses generation {} of PCIe, not {}"
    for name, text in links.items():
        current = query(f"nvmlDeviceGetCurrPcieLink{name}")
        maximum = query(f"nvmlDeviceGetMaxPcieLink{name}")
        if current and maximum and current < maximum:
            text = text.format(current, maximum)
            yield HardwareEvent(f"pcie {name.lower()}", text, "slowed", bus=bus)


def _query(gpu: Gpu, name: str, *args: object) -> int | None:
    return _call(name, gpu.handle, *args)


class GpuMonitor:
    """Monitors this host's GPUs on a background thread."""

    def __init__(self, library: str = LIBRARY, period: float = POLL_PERIOD_S) -> None:
        """Starts the thread, which exits if `library` cannot be loaded."""
        self.indices: dict[str, int] | None = None
        """The index of each GPU by PCI address; None until they have been listed."""
        self._library = library
        self._period = period
        self._events: collections.deque[HardwareEvent] = collections.deque(maxlen=1000)
        self._closed = threading.Event()
        threading.Thread(target=self._run, name="jaxlab-gpus", daemon=True).start()

    def poll(self) -> list[HardwareEvent]:
        """Returns the events since the last call, without blocking."""
        return [self._events.popleft() for _ in range(len(self._events))]

    def close(self) -> None:
        """Stops the thread, without waiting for a call in progress."""
        self._closed.set()

    def _run(self) -> None:
        try:
            # pynvml takes no path, but uses a library that is already set. It keeps
            # the first one for the life of the process.
            library = ctypes.CDLL(self._library)
            pynvml.nvmlLib = pynvml.nvmlLib or library
            pynvml.nvmlInit()
        except OSError, pynvml.NVMLError:
            self.indices = {}
            return
        gpus = list(_list_gpus())
        self.indices = {gpu.bus: gpu.index for gpu in gpus}
        event_set = _call("nvmlEventSetCreate")
        for gpu in gpus if event_set else ():
            xids = pynvml.nvmlEventTypeXidCriticalError
            _call("nvmlDeviceRegisterEvents", gpu.handle, xids, event_set)
        previous: dict[str, dict[int, int]] = {}
        while gpus and not self._closed.is_set():
            for gpu in gpus:
                fields = _read_fields(gpu)
                if fields is None:
                    self._events.append(xid_event(79, gpu.bus))
                    continue
                before = previous.get(gpu.bus, fields)
                previous[gpu.bus] = before | fields  # a field may fail to be read once
                self._events.extend(events_from_fields(gpu.bus, before, fields))
                query = functools.partial(_query, gpu)
                self._events.extend(throttle_events(gpu.bus, query))
            if not (event_set and self._wait_for_xids(event_set, gpus)):
                self._closed.wait(self._period)
        _call("nvmlShutdown")

    def _wait_for_xids(self, event_set: object, gpus: list[Gpu]) -> bool:
        """Waits up to one period for XID errors; returns False if waiting failed."""
        buses = {ctypes.cast(g.handle, ctypes.c_void_p).value: g.bus for g in gpus}
        timeout_ms = int(1000 * self._period)
        while True:
            try:
                event: Any = pynvml.nvmlEventSetWait(event_set, timeout_ms)
            except pynvml.NVMLError as error:
                return _status(error) == pynvml.NVML_ERROR_TIMEOUT
            bus = buses.get(ctypes.cast(event.device, ctypes.c_void_p).value)
            if bus is None:
                return False
            self._events.append(xid_event(event.eventData, bus))
            timeout_ms = 0  # drain the errors that arrived together
