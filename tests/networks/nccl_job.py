"""A job on NVIDIA's NCCL that sums, replaces its communicator, and sums again."""

import hashlib

from nccl.jobs import CLI, install_once, sample
from networks.scenario import TIMEOUT_S

from testbed.links import on_host
from testbed.nccl.ranks import RELEASE, Rank, start_joining


class NcclJob:
    #: NCCL's threads poll without a pause.
    spins = True

    def __init__(self, scenario, network, uses_gradwire, folder, cleanup):
        install_once(RELEASE)
        self._leave, self._folder, self._ranks = scenario.leave, folder, []
        self._transport = "gradwire" if uses_gradwire else "Socket"
        variables = {"NCCL_SOCKET_IFNAME": "", "GRADWIRE_NCCL_TIMEOUT": str(TIMEOUT_S)}
        for i, host in enumerate(scenario.ranks):
            prefix = on_host(network.spaces[host], host) + [CLI, "nccl", "--"] * uses_gradwire
            rank = Rank(i, folder / f"rank{i}.log", variables | scenario.variables, prefix)
            self._ranks.append(cleanup.enter_context(rank))
        for rank in self._ranks:
            (folder / "data").write_bytes(sample("bf16", 500_000, rank.index).tobytes())
            rank.ask(f'load data "{folder}/data"')
        self.pids = [rank.process.pid for rank in self._ranks]
        self.pipes = [rank.process.stdout for rank in self._ranks]

    def start(self, step):
        """Return the number of answers that each rank will give."""
        if step in (0, 3):
            start_joining(self._ranks, "world")
            return 1
        commands = [f"{self._leave} world"] if step == 2 else ["all_reduce world data bf16", "run"]
        for rank in self._ranks:
            rank.tell("\n".join(commands))
        return len(commands)

    def read_answer(self, rank):
        self._ranks[rank].answer()

    def results(self):
        for rank in self._ranks:
            assert rank.networks() == {self._transport}
            rank.ask(f'save data "{self._folder}/data"')
            yield hashlib.sha256((self._folder / "data").read_bytes()).hexdigest()
