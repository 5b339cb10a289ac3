"""The tables of the benchmark."""

from collections.abc import Callable, Mapping
from statistics import median

from bench.nccl.cores.calibration import Calibration
from bench.nccl.cores.cells import Outcome
from bench.nccl.cores.cluster import Step
from bench.nccl.cores.race import MAX_LAG, lag
from bench.nccl.cores.traffic import JOBS

HEADING = [
    "Cores",
    "Gbit/s",
    "Job",
    "GPUs",
    "Contender",
    "Speed-up",
    "Range",
    "Bytes",
    "CPU time",
    "Baseline",
    "Its Gbit/s",
    "Factor",
    "Lag",
]
LEGEND = (
    "*Cores* and *GPUs* are per node. *+ threads* stands for the default on AWS, "
    "`NCCL_SOCKET_NTHREADS=2 NCCL_NSOCKS_PERTHREAD=8`. *Baseline* is the faster one with and "
    "without those variables. *Speed-up*, *Bytes* and *CPU time* compare the median step with the "
    "baseline's, and *Range* is the speed-up of the slowest and the fastest step. *Factor* is how "
    "much time was slowed to emulate the cores; 1 is real time. *Lag* is the largest share of time "
    f"that a contender or baseline waited for real cores. A run above {MAX_LAG:.0%} is refused. "
    "All results were bit-identical."
)
CALIBRATION_HEADING = ["Contender", "Charge", "Error", "Range"]
CALIBRATION_LEGEND = (
    "*Charge* is the share of the measured CPU time that counts in slow motion. It is fitted so "
    "that DDP on one emulated core takes as long as on a real one. *Error* is how much longer the "
    "median step of FSDP then takes than in real time, and *Range* covers all steps."
)


def rows(outcome: Outcome) -> list[list[str]]:
    cell, name = outcome.cell, outcome.faster_baseline()
    baseline = outcome.baselines[name]
    gigabits = median(8e-9 * step.sent_bytes / step.seconds for step in baseline)

    def ratio(steps: list[Step], value: Callable[[Step], float]) -> str:
        return f"{median(map(value, steps)) / median(map(value, baseline)):.2f}"

    result = []
    for label, steps in outcome.contenders.items():
        speed_ups = outcome.speed_ups(label)
        row = [str(cell.cores), str(cell.gigabits), JOBS[cell.job], str(cell.gpus), label]
        row += [f"{median(speed_ups):.2f}", f"{min(speed_ups):.2f} to {max(speed_ups):.2f}"]
        row += [ratio(steps, lambda step: step.sent_bytes), ratio(steps, lambda step: step.cpu_s)]
        row += [name, f"{gigabits:.1f}", str(outcome.factor)]
        result.append([*row, f"{max(map(lag, [steps, *outcome.baselines.values()])):.1%}"])
    return result


def calibration_rows(calibrations: Mapping[str, Calibration]) -> list[list[str]]:
    return [
        [
            label,
            f"{own.charge:.2f}",
            f"{median(own.checks) - 1:+.0%}",
            f"{min(own.checks) - 1:+.0%} to {max(own.checks) - 1:+.0%}",
        ]
        for label, own in calibrations.items()
    ]
