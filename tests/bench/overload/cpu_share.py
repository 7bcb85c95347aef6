"""Limits an origin's CPU time, so that it cannot starve the front and the load generator."""
import os
from contextlib import suppress
from pathlib import Path
from typing import Self

from processes import Processes

CGROUPS = Path("/sys/fs/cgroup")
CPUS = 0.75
# A short period makes the origin behave like a slow CPU, without long pauses.
PERIOD_US = 20_000
QUOTA_US = round(CPUS * PERIOD_US)
# The high weights keep other load on the machine from reducing the origin's capacity.
SETTINGS_V2 = {"cpu.max": f"{QUOTA_US} {PERIOD_US}", "cpu.weight": "1000"}
SETTINGS_V1 = {"cpu.cfs_period_us": str(PERIOD_US), "cpu.cfs_quota_us": str(QUOTA_US), "cpu.shares": "10240"}


class CpuShare:
    """A cgroup with a quota. Where none can be created, the origin gets one CPU at a low priority."""

    def __init__(self) -> None:
        # In cgroup v1, the quota and the accounting can be in separate hierarchies.
        self.groups: list[Path] = []
        self.description = "none"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.remove_groups()

    def confine(self, processes: Processes) -> None:
        try:
            self.create_groups()
            self.description = f"cgroup, {CPUS} CPUs"
        except OSError:
            self.remove_groups()
            self.description = "taskset and nice, 1 CPU"
        for process_id in processes.running():
            with suppress(ProcessLookupError, FileNotFoundError):
                for group in self.groups:
                    (group / "cgroup.procs").write_text(str(process_id))
                if not self.groups:
                    pin(process_id)

    def busy_s(self, processes: Processes) -> float:
        """Returns the CPU time used, divided by the share."""
        if not self.groups:
            return processes.cpu_s()
        group = self.groups[-1]
        if (group / "cpuacct.usage").exists():
            return int((group / "cpuacct.usage").read_text()) / 1e9 / CPUS
        counters = dict(line.split() for line in (group / "cpu.stat").read_text().splitlines())
        return int(counters["usage_usec"]) / 1e6 / CPUS

    def create_groups(self) -> None:
        if (CGROUPS / "cgroup.controllers").exists():
            hierarchies = [CGROUPS]
            settings = SETTINGS_V2
        else:
            hierarchies = [CGROUPS / "cpu", CGROUPS / "cpuacct"]
            settings = SETTINGS_V1
        for hierarchy in hierarchies:
            group = hierarchy / f"overload-{os.getpid()}"
            group.mkdir(exist_ok=True)
            self.groups.append(group)
        for file, value in settings.items():
            (self.groups[0] / file).write_text(value)

    def remove_groups(self) -> None:
        """Lifts the limit, which also lets the processes exit quickly."""
        for group in self.groups:
            while group.exists():
                for process_id in (group / "cgroup.procs").read_text().split():
                    with suppress(ProcessLookupError):
                        (group.parent / "cgroup.procs").write_text(process_id)
                with suppress(OSError):  # a process has forked in the meantime
                    group.rmdir()
        self.groups.clear()


def pin(process_id: int) -> None:
    cpu = max(os.sched_getaffinity(0))
    for thread in map(int, os.listdir(f"/proc/{process_id}/task")):
        os.sched_setaffinity(thread, {cpu})
        os.setpriority(os.PRIO_PROCESS, thread, 10)
