"""Fine-tune a sharded GPT on NCCL with and without the plugin: python -m examples.demo_nccl

NCCL is NVIDIA's own library, and the GPU is a stand-in on the CPU. The two hosts are network
namespaces joined by a slow link, where the system allows that. Exits with 1 unless the two runs
are bit-identical.
"""

import contextlib
import platform
import statistics
import sys
import tempfile
from pathlib import Path

from testbed import links, user_namespace
from testbed.nccl import ranks
from testbed.nccl.torchrun import torchrun
from testbed.training import SCRIPT
from testbed.training.results import WARM_UP, Result, load, outcome

HOSTS, STEPS, JOB, LINK = 2, 5, "full", "300mbit"


def train(plugin: Path | None, spaces: list[str]) -> list[Result]:
    prefixes = [links.on_host(space, host) for host, space in enumerate(spaces)] or [[]] * HOSTS
    variables = ranks.plugin_variables(plugin)
    if spaces:
        variables["NCCL_SOCKET_IFNAME"] = links.INTERFACE
    else:  # Loopback is so fast that the plugin must be told to compress.
        variables["GRADWIRE_NCCL_COMPRESS"] = "always"
    variables["NCCL_NET"] = "gradwire" if plugin else "Socket"
    with tempfile.TemporaryDirectory() as folder:
        script = [SCRIPT, folder, JOB, f"--steps={STEPS}", "--timed", "--device=cpu"]
        torchrun(script, prefixes, 1, variables, Path(folder), timeout=600, python=[sys.executable])
        return load(Path(folder), JOB, HOSTS)


def report(plain: list[Result], coded: list[Result]) -> int:
    """Print host 0's figures, compare the bits on every rank and return the exit code."""
    print(f"\n{'transport':16}  bytes per step  of plain  ms in NCCL  speed-up  last loss")
    plain_s = statistics.median(plain[0].seconds[WARM_UP:])
    for name, run in (("NCCL's sockets", plain[0]), ("gradwire", coded[0])):
        sent, seconds = run.bytes_per_step, statistics.median(run.seconds[WARM_UP:])
        print(
            f"{name:16}{sent:16,.0f}{sent / plain[0].bytes_per_step:10.1%}"
            f"{1e3 * seconds:12.0f}{plain_s / seconds:9.2f}x{run.losses[-1]:11.6f}"
        )
    if outcome(coded) != outcome(plain):
        print("demo: losses or weights differ from plain NCCL's", file=sys.stderr)
        return 1
    print(f"\nFigures are per step after the first {WARM_UP}, and times exclude computation.")
    print("With the plugin, all losses and the final weights are bit-identical to plain NCCL.")
    print("For your own job on one machine: gradwire nccl --rehearse -- torchrun ...")
    return 0


def main() -> int:
    if (platform.system(), platform.machine()) != ("Linux", "x86_64"):
        print("\nSkipped the fine-tuning on NCCL: the stand-in for a GPU needs x86-64 Linux.")
        return 0
    try:
        ranks.install(ranks.RELEASE)
    except RuntimeError as error:
        print(f"\nSkipped the fine-tuning on NCCL: {error}.")
        return 0
    with contextlib.ExitStack() as cleanup:
        link = links.Link.parse(LINK)
        try:
            spaces = cleanup.enter_context(links.network(link, HOSTS, remote_bottleneck=True))
            about_link = f"Link: {link}, emulated between two network namespaces."
        except (OSError, RuntimeError):
            try:
                return user_namespace.run_module("examples.demo_nccl")
            except user_namespace.UnavailableError as reason:
                spaces = []
                about_link = (
                    "Link: loopback, where fewer bytes save no time, and other programs' bytes "
                    f"count too.\nNo slow link is emulated, because {reason}."
                )
        print(f"\nFine-tuning a small GPT (FSDP2, bf16): {HOSTS} hosts, {STEPS} steps.")
        print(f"NCCL {ranks.RELEASE} is NVIDIA's own. The GPU is a stand-in on the CPU.")
        print(about_link, flush=True)
        return report(train(None, spaces), train(ranks.PLUGIN, spaces))


if __name__ == "__main__":
    sys.exit(main())
