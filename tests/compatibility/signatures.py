"""Read the Python signatures and the flags of the gradwire in use, and compare signatures."""

import inspect
import pkgutil
import re

from cli_testing import run


def parameters(value):
    """Return [name, kind, is required] for each parameter; None if there is no signature."""
    try:
        found = inspect.signature(value).parameters.values()
    except (TypeError, ValueError):
        return None
    return [[p.name, p.kind.name, p.default is p.empty] for p in found]


def python_api(modules):
    api = {}
    for module in modules:
        own = [n for n, v in vars(module).items() if inspect.getmodule(v) is module and n[0] != "_"]
        for name in getattr(module, "__all__", own):
            value, path = getattr(module, name), f"{module.__name__}.{name}"
            api[path] = parameters(value)
            if inspect.isclass(value):
                members = {*dir(value), *getattr(value, "__dataclass_fields__", ())}
                for base in value.__mro__:
                    if not base.__module__.startswith("gradwire"):
                        members -= set(dir(base)) - set(vars(value))
                for member in sorted(m for m in members if not m.startswith("_")):
                    api[f"{path}.{member}"] = parameters(getattr(value, member, None))
    return api


def flags(command):
    text = run(*command.split(), "--help").stdout.decode()
    return sorted(set(re.findall(r"(?:^ +|,\s*)(--?[a-z][\w-]*)", text, re.MULTILINE)))


def check_calls_bind(api):
    """Every call that was valid for a recorded ``python_api`` must still be."""
    for path, released in api.items():
        parent, name = path.rsplit(".", 1)
        owner = pkgutil.resolve_name(parent)
        assert hasattr(owner, name) or name in getattr(owner, "__dataclass_fields__", ()), path
        if released is None:
            continue
        current = parameters(getattr(owner, name))
        for position, (parameter, kind, _) in enumerate(released):
            if kind.startswith("POSITIONAL"):
                assert current[position][:2] == [parameter, kind], path
            else:
                assert parameter in [p[0] for p in current], path
        required = {p for p, kind, needed in current if needed and not kind.startswith("VAR")}
        assert required <= {p for p, _, needed in released if needed}, path
