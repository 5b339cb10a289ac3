"""A Slurm cluster of two emulated nodes. It needs root and `scripts/setup.sh slurm`."""

import contextlib
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from testbed.links import Link, as_named_nodes, network

#: The nodes reach nothing but each other, so they need no authentication.
_CONFIGURATION = """
ClusterName=test
SlurmctldHost=node0
SlurmUser=root
AuthType=auth/none
CredType=cred/none
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
SlurmdParameters=config_overrides
StateSaveLocation={folder}
SlurmctldPidFile={folder}/controller.pid
SlurmdPidFile={folder}/%n.pid
SlurmdSpoolDir={folder}/%n
NodeName=node[0-1] CPUs=2 RealMemory=4000
PartitionName=all Nodes=ALL Default=YES
"""


@contextlib.contextmanager
def cluster(folder: Path) -> Iterator[list[str]]:
    """Yield the prefix that runs a command on the first node. The daemons log to `folder`."""
    (configuration := folder / "slurm.conf").write_text(_CONFIGURATION.format(folder=folder))
    (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # No cgroup is used.
    with contextlib.ExitStack() as cleanup:
        spaces = cleanup.enter_context(network(Link(10_000, 0), 2))
        nodes = [[*p, "env", f"SLURM_CONF={configuration}"] for p in as_named_nodes(spaces, folder)]
        log = cleanup.enter_context((folder / "slurm.log").open("w"))
        for command in [[*nodes[0], "slurmctld"], *([*node, "slurmd"] for node in nodes)]:
            daemon = subprocess.Popen([*command, "-D"], stdout=log, stderr=log)
            cleanup.enter_context(daemon)
            cleanup.callback(daemon.terminate)
        deadline, query = time.monotonic() + 30, [*nodes[0], "sinfo", "-h", "-o", "%D %t"]
        while subprocess.run(query, capture_output=True, check=False).stdout != b"2 idle\n":
            if time.monotonic() > deadline:
                raise RuntimeError(f"Slurm has not started:\n{Path(log.name).read_text()}")
            time.sleep(0.3)
        yield nodes[0]
