"""exit() destroys nothing that the threads of the plugin or of the extension may still use."""

import json
import subprocess
from pathlib import Path

from cli_testing import TOOL

TARGETS = ["codec", "library", "files", "transport", "tcp", "nccl_parts", "nccl_plugin"]


def test_no_static_object_registers_a_destructor():
    """The remedy is src/base/never_destroyed.h."""
    units = json.loads(TOOL.with_name("compile_commands.json").read_text())
    outputs = [Path(unit["command"].partition(" -o ")[2].split()[0]) for unit in units]
    for target in ["_core", *(f"gradwire_{name}" for name in TARGETS)]:
        objects = [path for path in outputs if f"{target}.dir" in path.parts]
        assert objects, target
        symbols = subprocess.check_output(["nm", "-Au", *objects], cwd=TOOL.parent, text=True)
        assert [line for line in symbols.splitlines() if line.endswith(" __cxa_atexit")] == []
