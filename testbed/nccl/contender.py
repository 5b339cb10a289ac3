"""A transport for NCCL with its settings."""

from dataclasses import dataclass
from pathlib import Path

from testbed.nccl.ranks import networks, plugin_variables

#: These are the defaults of NCCL on AWS.
HELPER_THREADS = {"NCCL_SOCKET_NTHREADS": "2", "NCCL_NSOCKS_PERTHREAD": "8"}
#: NCCL would choose helper threads by itself on a machine of AWS or Google Cloud.
NO_HELPER_THREADS = {"NCCL_SOCKET_NTHREADS": "0", "NCCL_NSOCKS_PERTHREAD": "1"}


@dataclass(frozen=True)
class Contender:
    label: str
    plugin: Path | None
    variables: dict[str, str]

    @classmethod
    def parse(cls, text: str, plugin: Path) -> "Contender":
        """`text` is socket, gradwire or a plugin's path, and then any number of ,NAME=VALUE."""
        name, *settings = text.split(",")
        if not all("=" in setting for setting in settings):
            raise ValueError(f"contender {text!r}: expected a form such as socket,NAME=VALUE")
        path = {"socket": None, "gradwire": plugin}.get(name, Path(name).absolute())
        variables = plugin_variables(path) | dict(setting.split("=", 1) for setting in settings)
        return cls(" ".join([Path(name).name, *settings]), path, variables)

    def check_was_used(self, log: str) -> None:
        # NCCL connects on first use. Without the plugin, `attach` may send everything itself.
        if self.plugin is None and not networks(log) and "Using network Socket" in log:
            return
        if not networks(log) or ("Socket" in networks(log)) != (self.plugin is None):
            raise RuntimeError(f"{self.label}: NCCL chose otherwise:\n{log}")
