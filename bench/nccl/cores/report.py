"""The tables of the benchmark."""

from collections.abc import Mapping
from statistics import median

from bench.nccl.collectives.race import byte_share
from bench.nccl.collectives.training_step import JOBS
from bench.nccl.cores.calibration import Calibration
from bench.nccl.cores.cells import Outcome
from bench.nccl.cores.emulation import MAX_LAG, lag
from bench.nccl.spread import SPREAD_LEGEND, with_spread

HEADING = ["Cores", "Gbit/s", "Job", "GPUs", "Contender", "Calibrated", "Charged in full"]
HEADING += ["Verdict", "Bytes", "CPU time", "Baseline", "Its Gbit/s", "Factors", "Lag"]
LEGEND = (
    "*Cores* and *GPUs* are per node. *+ threads* stands for the default on AWS, "
    "`NCCL_SOCKET_NTHREADS=2 NCCL_NSOCKS_PERTHREAD=8`. *Baseline* is the faster one with and "
    "without those variables. *Calibrated* and *Charged in full* are speed-ups over its median "
    "step, from two runs: one counts the shares of the CPU time that the calibration has found, "
    f"and the other all of it. The *Verdict* is a gain only if both exceed {1 + MAX_LAG:.2f}. "
    "*Bytes* and *CPU time* are relative to the baseline in the calibrated run. *Factors* say how "
    "much time was slowed to emulate the cores; 1 is real time. *Lag* is the largest share of time "
    f"that a contender or baseline waited for real cores. A run above {MAX_LAG:.0%} is refused. "
    f"{SPREAD_LEGEND} All results were bit-identical."
)
CALIBRATION_HEADING = ["Contender", "Charge", "Single fits", "Error"]
CALIBRATION_LEGEND = (
    "*Charge* is the share of the measured CPU time that counts in a calibrated run. It is fitted "
    "so that DDP on one emulated core takes as long as on a real one, and pools the steps of the "
    "single fits, each of which had new processes. *Error* is how much longer a step of FSDP then "
    "takes than in real time."
)


def rows(outcome: Outcome) -> list[list[str]]:
    cell, runs = outcome.cell, (outcome.calibrated, outcome.charged_in_full)
    name = outcome.calibrated.faster_baseline()
    baseline = outcome.calibrated.baselines[name]
    gigabits = median(8e-9 * step.sent_bytes / step.seconds for step in baseline)
    result = []
    for label, steps in outcome.calibrated.contenders.items():
        cpu = median(step.cpu_s for step in steps) / median(step.cpu_s for step in baseline)
        lags = (lag(own) for r in runs for own in [r.contenders[label], *r.baselines.values()])
        row = [str(cell.cores), cell.link, JOBS[cell.job], str(cell.gpus), label]
        row += [*(with_spread(run.speed_ups(label)) for run in runs), outcome.verdict(label)]
        row += [f"{byte_share(steps, baseline):.2f}", f"{cpu:.2f}", name, f"{gigabits:.1f}"]
        result.append([*row, ", ".join(str(run.factor) for run in runs), f"{max(lags):.1%}"])
    return result


def calibration_rows(calibrations: Mapping[str, Calibration]) -> list[list[str]]:
    return [
        [
            label,
            f"{own.charge:.2f}",
            ", ".join(f"{1 / median(fit):.2f}" for fit in own.fits),
            with_spread((check - 1 for check in own.checks), "{:+.0%}"),
        ]
        for label, own in calibrations.items()
    ]
