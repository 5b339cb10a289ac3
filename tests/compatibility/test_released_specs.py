"""The spec strings of all releases still parse, because checkpoints store them."""

import re

import pytest
from compatibility.releases import FOLDER
from gradwire import ArgumentError, _core
from gradwire.torch._config.spec import parse_spec


def check(spec):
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


def test_released_specs_still_parse():
    for spec in (FOLDER / "released_specs.txt").read_text().splitlines():
        check(spec)
