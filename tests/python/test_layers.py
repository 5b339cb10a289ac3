"""The layers of gradwire.torch: a module imports only from its own layer and those before it."""

import ast
import re
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[2] / "python" / "gradwire" / "torch"
FRONT_ENDS = {
    f"_frontends.{name}"
    for name in ("ddp", "fsdp", "zero", "backend", "diloco", "gossip", "pipeline")
}
#: The members of a set do not import each other.
LAYERS = [
    {
        *("_compat", "_stats", "_layout", "_packing", "_extension", "reference"),
        *("_config.spec", "_sparse"),
    },
    {"_comm"},
    {"_config", "_experimental", "_blockwise", "_lgc"},
    {"_lossy"},
    {"_loop"},
    {"_session"},
    {"_frontends.masters"},
    {"_frontends", *FRONT_ENDS},
    {"_hook", "_compare"},
    {"__init__"},
]
HEIGHTS = {part: height for height, layer in enumerate(LAYERS) for part in layer}


def part_of(module):
    first_two = ".".join(module.split(".")[:2])
    return first_two if first_two in HEIGHTS else module.partition(".")[0]


def imports_of(text):
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert not node.level, "imports are absolute"
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def breaches(module, text):
    own = part_of(module)
    for name in imports_of(text):
        if name.startswith("gradwire.torch."):
            other = part_of(".".join(name.split(".")[2:4]))
            if other != own and HEIGHTS[other] >= HEIGHTS[own]:
                yield f"{module} imports {name}"


def modules():
    for path in sorted(PACKAGE.rglob("*.py")):
        yield ".".join(path.relative_to(PACKAGE).with_suffix("").parts), path.read_text()


def test_modules_import_only_lower_layers():
    assert [breach for module, text in modules() for breach in breaches(module, text)] == []


@pytest.mark.slow
def test_front_ends_leave_threads_and_connections_to_the_session():
    plumbing = "gradwire.torch._comm.engine."
    users = {
        part_of(module)
        for module, text in modules()
        if any(name.startswith(plumbing) for name in imports_of(text))
    }
    assert users == {"_session"}


def test_front_ends_use_only_the_public_calls_of_a_session():
    inner = ("agreements", "context", "routes", "supervisor", "tuner", "watch")
    found = []
    for module, text in modules():
        if part_of(module) in FRONT_ENDS:
            prefixes = tuple(f"gradwire.torch._session.{name}." for name in inner)
            found += [name for name in imports_of(text) if name.startswith(prefixes)]
            found += re.findall(r"session\._\w+|session\.\w+ = ", text)
    assert found == []


def test_front_ends_learn_of_gradwire_disable_from_their_options():
    for module, text in modules():
        if part_of(module) in FRONT_ENDS:
            assert "gradwire._environment.is_disabled" not in set(imports_of(text)), module
            assert "os.environ" not in text, module


@pytest.mark.slow
def test_the_core_names_no_experimental_method():
    for module, text in modules():
        if part_of(module) not in ("_experimental", "__init__"):
            used = {name for name in imports_of(text) if "._experimental" in name}
            assert used <= {"gradwire.torch._experimental.extension_for"}, module


@pytest.mark.parametrize(
    ("module", "line"),
    [
        ("_frontends.fsdp.state", "from gradwire.torch._frontends.ddp.state import HookState"),
        ("_comm.peers", "from gradwire.torch import _session"),
        ("_loop.delay", "def f():\n    import gradwire.torch._hook"),
    ],
)
def test_a_wrong_import_is_found(module, line):
    assert len(list(breaches(module, line))) == 1
