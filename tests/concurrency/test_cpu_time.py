"""When a process counts as starved of CPU time, and what the kernel's files say about that."""

import math
from pathlib import Path

import pytest

from app.concurrency.cpu_time import CpuReading, limit_cores, read_cpu


@pytest.mark.parametrize(
    ("used", "waited", "starved"),
    [
        pytest.param(0, 0, 0, id="nothing to do"),
        pytest.param(0.6, 0.4, 0, id="a fast pull on an idle node"),
        pytest.param(0.5, 0.7, 0, id="half a core on a busy node"),
        pytest.param(0.1, 0.7, 0.7, id="a tenth of a core on a busy node"),
    ],
)
def test_waits_count_only_if_the_process_gets_little(used: float, waited: float, starved: float) -> None:
    assert CpuReading(10 + used, 20 + waited).starved_seconds_since(CpuReading(10, 20)) == pytest.approx(starved)


def test_waits_are_the_second_field_of_schedstat(tmp_path: Path) -> None:
    schedstat = tmp_path / "schedstat"
    assert read_cpu(schedstat) is None
    schedstat.write_text("")
    assert read_cpu(schedstat) is None
    schedstat.write_text("7000000000 1500000000 42\n")
    assert read_cpu(schedstat).waited_seconds == 1.5


def version_1(folder: str, quota: int) -> dict[str, object]:
    return {f"{folder}/cpu.cfs_quota_us": quota, f"{folder}/cpu.cfs_period_us": 100_000}


@pytest.mark.parametrize(
    ("cgroups", "files", "cores"),
    [
        pytest.param("0::/", {"cpu.max": "20000 100000"}, 0.2, id="version 2"),
        pytest.param("0::/", {"cpu.max": "max 100000"}, math.inf, id="version 2 without a limit"),
        pytest.param("0::/a/b", {"a/cpu.max": "30000 100000", "a/b/cpu.max": "max 100000"}, 0.3, id="an ancestor"),
        pytest.param("2:cpu,cpuacct:/pod/a\n0::/", version_1("cpu,cpuacct", 20_000), 0.2, id="version 1"),
        pytest.param("2:cpu:/a", version_1("cpu/a", -1), math.inf, id="version 1 without a limit"),
        pytest.param("", {}, math.inf, id="no cgroups"),
    ],
)
def test_limit_is_the_lowest_quota(tmp_path: Path, cgroups: str, files: dict[str, object], cores: float) -> None:
    texts = {"proc/self/cgroup": cgroups} | {f"sys/fs/cgroup/{name}": value for name, value in files.items()}
    for name, text in texts.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(str(text))
    assert limit_cores(tmp_path) == cores
