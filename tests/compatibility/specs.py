"""Parse a spec string with the front end that takes it."""

import re

import pytest
from gradwire import ArgumentError, _core
from gradwire.torch._config.spec import parse_spec


def check(spec):
    """Raises ArgumentError for an invalid spec."""
    name = spec.split("(")[0]
    if name.startswith("choco"):
        _core.Gossip(spec, [("weight", (16, 24))], 0, 4)
    elif name == "optimus":
        _core.Optimus.parse(spec)
    elif name == "threshold" and not re.search(r"bound=\d|defaults=", spec):
        with pytest.raises(ArgumentError, match="needs the parameter bound"):
            parse_spec(spec)
    else:
        assert parse_spec(spec).text.split("(")[0] == name
