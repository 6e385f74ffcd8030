from .detectors.baseline import init_baseline, update_baseline
from .detectors.hang import detect_stall
from .detectors.silent_corruption import (
    ReplicaMismatch,
    find_replica_mismatch,
    fingerprint,
    make_replica_comparator,
)
from .detectors.slow_link import classify_matrix
from .detectors.step_times.anomalies import (
    FindingsState,
    find_anomalies,
    update_findings,
)
from .detectors.step_times.times import Finding, StepTimes
from .detectors.straggler import init_slow, update_slow
from .measurement.link_probe import ppermute_probe
from .measurement.profiler import sample_profile
from .measurement.recorder import Recorder, instrument, watch
from .measurement.socket_probe import tcp_probe
from .planning.pairing import measure_pairing, plan_pairs
from .planning.topology import plan_mesh, plan_order, ring_cost
from .standby import wait_in_standby
from .types import (
    Baseline,
    DetectConfig,
    Diagnosis,
    JobStatus,
    Kind,
    Phase,
    RankSample,
    Window,
    align,
)
from .worker import Monitor, monitor, start_monitor

__all__ = [
    "Baseline",
    "DetectConfig",
    "Diagnosis",
    "Finding",
    "FindingsState",
    "JobStatus",
    "Kind",
    "Monitor",
    "Phase",
    "RankSample",
    "Recorder",
    "ReplicaMismatch",
    "StepTimes",
    "Window",
    "align",
    "classify_matrix",
    "detect_stall",
    "find_anomalies",
    "find_replica_mismatch",
    "fingerprint",
    "init_baseline",
    "init_slow",
    "instrument",
    "make_replica_comparator",
    "measure_pairing",
    "monitor",
    "plan_mesh",
    "plan_order",
    "plan_pairs",
    "ppermute_probe",
    "ring_cost",
    "sample_profile",
    "start_monitor",
    "tcp_probe",
    "update_baseline",
    "update_findings",
    "update_slow",
    "wait_in_standby",
    "watch",
]
