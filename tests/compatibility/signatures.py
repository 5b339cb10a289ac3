"""Read the Python signatures and the flags of the gradwire in use, and compare signatures."""

import functools
import inspect
import pkgutil
import re
import subprocess
import sys

from cli_testing import run
from compatibility import members

DOCTOR = "-m gradwire.doctor"


def parameters(value):
    """Return [name, kind, is required] for each parameter; None if there is no signature."""
    try:
        found = inspect.signature(value).parameters.values()
    except (TypeError, ValueError):
        return None
    return [[p.name, p.kind.name, p.default is p.empty] for p in found]


def python_api(modules):
    """Map the path of each exported name and member to its parameters or its kind of attribute.

    The bases of a class are under its member ``__bases__``.
    """
    api = {}
    for module in modules:
        for name in module.__all__:
            value, path = getattr(module, name), f"{module.__name__}.{name}"
            api[path] = parameters(value)
            if inspect.isclass(value):
                api |= {f"{path}.{member}": entry for member, entry in class_api(value).items()}
    return api


def class_api(cls):
    api = {"__bases__": bases} if (bases := members.public_bases(cls)) else {}
    for name in sorted(members.own_members(cls)):
        kind = members.kind(cls, name)
        api[name] = parameters(getattr(cls, name)) if kind == "method" else kind
    return api


@functools.cache
def flags(command):
    if command == DOCTOR:
        text = subprocess.check_output([sys.executable, *command.split(), "--help"], text=True)
        text = text.partition("\noptions:")[2]
    else:
        text = run(*command.split(), "--help").stdout.decode()
    # The tool's own help names the flags that it shares with zstd in a sentence, not in its list.
    before = r"^ +|,\s*" if command else r"[\s,]"
    return sorted(set(re.findall(rf"(?:{before})(--?[a-zA-Z][\w-]*)", text, re.MULTILINE)))


def check_calls_bind(api):
    """Every call and attribute access that a recorded ``python_api`` allows must still work."""
    for path, released in api.items():
        parent, name = path.rsplit(".", 1)
        check_member(pkgutil.resolve_name(parent), name, released, path)


def check_member(owner, name, released, path):
    if name == "__bases__":
        assert set(released) <= set(map(members.short_name, owner.__mro__)), path
        return
    is_member = inspect.isclass(owner) and members.has_member(owner, name)
    assert is_member or hasattr(owner, name), path
    if isinstance(released, str):
        assert members.kind(owner, name) in (released, "attribute"), path
    elif released is not None:
        check_parameters(parameters(getattr(owner, name, None)), released, path)


def check_parameters(current, released, path):
    assert current is not None, path
    by_keyword = [p for p, kind, _ in current if kind.endswith(("OR_KEYWORD", "KEYWORD_ONLY"))]
    for position, (parameter, kind, _) in enumerate(released):
        if kind.startswith("POSITIONAL"):
            assert [p[:2] for p in current[position : position + 1]] == [[parameter, kind]], path
        elif kind.startswith("VAR"):
            assert kind in [p[1] for p in current], path
        else:
            assert parameter in by_keyword, path
    required = {p for p, kind, needed in current if needed and not kind.startswith("VAR")}
    assert required <= {p for p, _, needed in released if needed}, path
