"""The report of `jaxlab doctor`, and the command in a single process."""

import json

import jax
import numpy as np
import pytest

from jaxlab.commands import doctor
from jaxlab.errors import ConfigError
from jaxlab.health.doctor import measure, report
from jaxlab.health.measurement.link_probe import sampled_schedule
from jaxlab.health.planning.topology import ring_cost


def make_cluster(n, per_host=1):
    rng, host = np.random.default_rng(0), np.arange(n) // per_host
    delay = np.where(host[:, None] == host, 1e-4, 2e-3) * rng.lognormal(0, 0.1, (n, n))
    np.fill_diagonal(delay, np.nan)
    devices = [report.DeviceRate(i, 0, "H100", 6e14) for i in range(n)]
    hosts = [f"node{i}" for i in host]
    return report.Measurements(hosts, devices, np.zeros((n, n), bool), delay, 2**26)


def find(measured):
    return [outlier[:2] for outlier in report.find_outliers(measured, 0.85)]


@pytest.mark.slow
@pytest.mark.parametrize("n, per_host", [(1, 1), (2, 1), (8, 1), (16, 8)])
def test_healthy_cluster_has_no_outliers_and_keeps_its_order(n, per_host):
    measured = make_cluster(n, per_host)
    assert not find(measured) and report.order_ranks(measured) == tuple(range(n))


def test_each_kind_of_outlier_is_named():
    measured = make_cluster(12)
    measured.delay[3] *= 10
    measured.delay[:, 5] *= 10
    measured.delay[0, 1] *= 10
    measured.devices[7] = report.DeviceRate(7, 0, "H100", 3e14)
    measured.devices[8] = report.DeviceRate(8, 0, "A100", 2e14)  # another kind
    assert find(measured) == [
        ("slow_sender", (3,)),
        ("slow_receiver", (5,)),
        ("slow_link", (0, 1)),
        ("slow_device", (7,)),
    ]
    outliers = report.find_outliers(measured, 0.85)
    text = "\n".join(report.format_report(measured, outliers, None))
    assert "device 0 of rank 7 (node7) computes 300 TFLOP/s, 50% of the median" in text
    assert "rank 5 (node5) receives slowly" in text


def test_unreachable_host_is_named():
    measured = make_cluster(6)._replace(delay=np.full((6, 6), np.nan))
    measured.dead[:, 4] = np.arange(6) != 4
    assert find(measured) == [("dead_receiver", (4,))]
    assert report.order_ranks(measured) is None


def test_order_avoids_a_slow_link_in_a_sampled_matrix():
    measured, timed = make_cluster(70), np.zeros((70, 70), bool)
    for pairs in sampled_schedule(70, 32):
        timed[tuple(np.transpose(pairs))] = True
    measured.delay[40, 41] *= 10
    sampled = measured._replace(delay=np.where(timed, measured.delay, np.nan))
    assert find(sampled) == [("slow_link", (40, 41))]
    assert ring_cost(measured.delay, report.order_ranks(sampled)).worst < 0.005


def test_one_process_reports_its_devices(capsys, monkeypatch):
    monkeypatch.setattr(measure, "MATMUL_SECONDS", 0.0)
    doctor.main(["--json", "--min-rate", "0"])
    result = json.loads(capsys.readouterr().out)
    assert result["outliers"] == [] and result["delay_seconds"] == [[None]]
    assert [x["device"] for x in result["devices"]] == [*range(jax.device_count())]
    assert all(device["flops"] > 0 for device in result["devices"])
    with pytest.raises(ConfigError, match="--min-rate is 85.0; it must be from 0 to 1"):
        doctor.main(["--min-rate", "85"])
