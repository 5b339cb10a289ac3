"""The driver that trains on the CUDA build of PyTorch between emulated hosts.

It runs the same jobs with several contenders in turn, and compares their losses and weights bit for
bit. A stand-in replaces the GPU.
"""

import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from statistics import mean, median

from bench.nccl.command import show_messages
from testbed import cuda
from testbed.links import INTERFACE, Link, network, on_host
from testbed.nccl.contender import Contender
from testbed.nccl.ranks import PLUGIN, plugin_variables
from testbed.nccl.torchrun import torchrun
from testbed.training import SCRIPT
from testbed.training.results import Result, load

#: Plain NCCL sends the same bytes on any link, so a baseline that is not timed may use this one.
FAST_LINK = Link(100_000, 0)
BYTES_LEGEND = "Bytes are those that left the busiest host in a step, with TCP's headers."


@dataclass(frozen=True)
class Case:
    #: They run one after another in the same processes.
    jobs: Sequence[str]
    link: Link
    steps: int
    #: These first steps of all `steps` do not count.
    warm_up: int
    hosts: int = 2
    per_host: int = 1
    #: The script is called with a folder for its results, the jobs, `--steps` and the options.
    script: str = SCRIPT
    options: Sequence[str] = ()
    variables: Mapping[str, str] = field(default_factory=lambda: cuda.REUSE_MEMORY)


@dataclass(frozen=True)
class Measured:
    """What one contender has done in one job."""

    case: Case
    #: Each run has the results of all ranks.
    runs: list[list[Result]]

    @property
    def seconds(self) -> list[float]:
        return [each for run in self.runs for each in run[0].seconds[self.case.warm_up :]]

    @property
    def sent_bytes(self) -> list[int]:
        """The bytes of the busiest host in each step."""
        steps = range(self.case.warm_up, self.case.steps)
        return [max(rank.sent_bytes[step] for rank in run) for run in self.runs for step in steps]

    @property
    def each_hosts_bytes(self) -> list[int]:
        """The bytes of every host in every step."""
        hosts = (rank for run in self.runs for rank in run[:: self.case.per_host])
        return [sent for host in hosts for sent in host.sent_bytes[self.case.warm_up :]]

    def byte_shares(self, baseline: "Measured") -> list[float]:
        return [sent / mean(baseline.sent_bytes) for sent in self.sent_bytes]

    def speed_ups(self, baseline: "Measured") -> list[float]:
        return [median(baseline.seconds) / seconds for seconds in self.seconds]

    def extra_bytes(self, baseline: "Measured") -> int:
        """Return the additional resident memory at the end, on the host that has the most."""
        pairs = zip(self.runs[0], baseline.runs[0], strict=True)
        extra, count = [a.resident_bytes - b.resident_bytes for a, b in pairs], self.case.per_host
        return max(sum(extra[first : first + count]) for first in range(0, len(extra), count))


def compare(
    case: Case,
    contenders: Sequence[Contender],
    repeats: int = 1,
    baseline_case: Case | None = None,
    verbose: bool = False,
) -> dict[str, list[Measured]]:
    """Return what each contender has done in each job. Raises RuntimeError if any bits differ.

    The first contender is the baseline. `baseline_case` may give it another link or fewer steps.
    """
    cuda.install()
    cases = [baseline_case or case] + [case] * (len(contenders) - 1)
    results = {job: [Measured(each, []) for each in cases] for job in case.jobs}
    for _ in range(repeats):
        for index, contender in enumerate(contenders):
            for job, run in train(cases[index], contender, verbose).items():
                results[job][index].runs.append(run)
                if not have_equal_bits(run, results[job][0].runs[0]):
                    raise RuntimeError(
                        f"{job}: the results of {contender.label} differ from those of "
                        f"{contenders[0].label}"
                    )
    return results


def have_equal_bits(run: Sequence[Result], baseline: Sequence[Result]) -> bool:
    """A baseline that has stopped early can only be compared by the losses of its steps."""
    return all(
        own.losses[: len(other.losses)] == other.losses
        and (len(own.losses) > len(other.losses) or own.weights_digest == other.weights_digest)
        for own, other in zip(run, baseline, strict=True)
    )


def train(case: Case, contender: Contender, verbose: bool = False) -> dict[str, list[Result]]:
    """Return the results of all ranks for each job."""
    results, logs = train_with_logs(case, contender)
    if verbose:
        for job, run in results.items():
            print(f"[{contender.label}] {job}, MB:", *(f"{n / 1e6:.2f}" for n in run[0].sent_bytes))
        show_messages(contender, "".join(logs))
    return results


def train_with_logs(case: Case, contender: Contender) -> tuple[dict[str, list[Result]], list[str]]:
    """Return each host's log too."""
    variables, launcher = {**case.variables, **contender.variables}, []
    if contender.plugin == PLUGIN:  # The command selects this plugin, as it does for users.
        launcher = [str(PLUGIN.with_name("gradwire")), "nccl", "--"]
        variables = {k: v for k, v in variables.items() if k not in plugin_variables(PLUGIN)}
    variables["NCCL_SOCKET_IFNAME"] = INTERFACE
    with hosts_of(case) as (prefixes, folder):
        script = [case.script, str(folder), *case.jobs, f"--steps={case.steps}", *case.options]
        prefixes = [[*prefix, *launcher] for prefix in prefixes]
        timeout = 3600 + 60 * case.steps
        logs = torchrun(script, prefixes, case.per_host, variables, folder, timeout)
        results = {job: load(folder, job, case.hosts * case.per_host) for job in case.jobs}
    for log in logs if case.hosts > 1 else ():
        contender.check_was_used(log)
    return results, logs


@contextmanager
def hosts_of(case: Case) -> Iterator[tuple[list[list[str]], Path]]:
    """Yield the prefixes that run a command on each host, and a folder that they share."""
    with (
        network(case.link, max(case.hosts, 2), remote_bottleneck=True) as spaces,
        tempfile.TemporaryDirectory() as folder,
    ):
        yield [on_host(spaces[host], host) for host in range(case.hosts)], Path(folder)
