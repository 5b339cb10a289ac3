"""Find the public members of a class, including those that only its instances have."""

import ast
import contextlib
import functools
import inspect
import textwrap

PROTOCOLS = {
    *("__add__", "__array__", "__contains__", "__enter__", "__exit__", "__getattr__"),
    *("__getitem__", "__iter__", "__len__"),
}
# The source of these classes computes the names of some attributes, so an instance must show them.
SAMPLE_ARGUMENTS = {"gradwire:BlockMask": (4, 4, 2)}


def is_own(cls):
    return cls.__module__.split(".")[0] == "gradwire"


def own_members(cls):
    """The members that gradwire defines. Those of other packages depend on their versions."""
    return {name for base in cls.__mro__ if is_own(base) for name in defined_by(base)}


def has_member(cls, name):
    return any(name in defined_by(base) for base in cls.__mro__)


def public_bases(cls):
    """The bases that a program may rely on, with all their members."""
    direct = {base for own in cls.__mro__ if is_own(own) for base in own.__bases__}
    bases = [base for base in cls.__mro__[1:-1] if base in direct]
    return [short_name(base) for base in bases if not (is_own(base) and "._" in base.__module__)]


def short_name(cls):
    """The package and the name of a class, which stay the same if it moves to another module."""
    return f"{cls.__module__.split('.')[0]}:{cls.__qualname__}"


def kind(cls, name):
    """Return "method", "attribute" or "read-only attribute"."""
    value = inspect.getattr_static(cls, name, None)
    if isinstance(value, property):
        return "attribute" if value.fset else "read-only attribute"
    if inspect.isroutine(value) and not isinstance(value, functools.cached_property):
        return "method"
    is_frozen = getattr(getattr(cls, "__dataclass_params__", None), "frozen", False)
    return "read-only attribute" if is_frozen or issubclass(cls, tuple) else "attribute"


@functools.cache
def defined_by(cls):
    names = {*vars(cls), *vars(cls).get("__dataclass_fields__", ())}
    with contextlib.suppress(OSError, TypeError):  # Built-in classes have no source.
        names.update(assigned_to_self(ast.parse(textwrap.dedent(inspect.getsource(cls)))))
    if arguments := SAMPLE_ARGUMENTS.get(short_name(cls)):
        names.update(set(dir(cls(*arguments))) - set(dir(cls.__base__())))
    return {name for name in names if not name.startswith("_") or name in PROTOCOLS}


def assigned_to_self(tree):
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(ast.Name("self"), name, ast.Store()):
                yield name
            case ast.Call(
                ast.Attribute(ast.Name("self"), "register_buffer" | "register_parameter"),
                [ast.Constant(name), *_],
            ):
                yield name
