"""`gradwire methods` agrees with the parsers of spec strings."""

import re

import gradwire
import pytest
from cli_testing import run
from gradwire import _core

from testbed.specs import spec_of


def shown(*name):
    text = run("methods", *name).stdout.decode()
    assert max(map(len, text.splitlines())) <= 100
    return text


def with_defaults(name):
    settings = re.findall(r"^  (\w+=\S+)", shown(name), re.MULTILINE)
    settings += ["bound=0.01"] * (name == "threshold")  # It has no default.
    return f"{name}({','.join(settings)})" if settings else name


@pytest.mark.parametrize("name", gradwire.lossy_methods())
def test_the_defaults_shown_are_those_in_use(name):
    spec = with_defaults(name)
    assert spec != name
    parse = {
        "delta_dnn": _core.delta_error,
        "choco": lambda text: _core.Gossip(text, [], 0, 1).agreement,
        "optimus": lambda text: _core.Optimus.parse(text).spec,
    }.get(name, _core.canonical_method)
    assert parse(spec) == parse(spec_of(name))


@pytest.mark.slow
def test_every_spec_is_listed_with_what_it_declares():
    table = shown().partition("\n\n")[0]
    rows = re.findall(r"^(\S+) +[a-z, ]+? +(none|shard|tensor) +(Experimental)?", table, re.M)
    names = ["lossless", "none", "dhuff", "hhuff", "auto", "bf16", "fp16", "blockwise"]
    names += gradwire.lossy_methods()
    assert [row[0] for row in rows] == names
    assert {name for name, _, mark in rows if mark} == {
        *("lgc", "lhc", "sgc", "probcomp", "randomk", "terngrad", "natural", "sign", "efsign"),
        *("onebit", "co3", "gcomp", "thc"),
    }
    for name, state, _ in rows:
        assert state == _core.describe_spec(with_defaults(name)).state
    assert _core.describe_spec(with_defaults("auto")).every == _core.describe_spec("auto").every


def test_the_details_follow_the_parameters():
    assert "none per element" in shown("qsgd")
    assert "4 bytes per element of the tensor" in shown("qsgd(feedback=true)")
    assert "8 bytes per element of the tensor" in shown("dgc")
    assert "Operations: all-reduce\n" in shown("fp16+lossless")
    assert "level=2" in shown("fp16+lossless")
    assert shown("topk(kep=1)") == shown("topk")


def test_the_list_says_where_a_method_works():
    uses = dict(re.findall(r"^(\S+) +(.+?)  ", shown(), re.MULTILINE))
    assert uses["topk"] == "training, files"
    assert uses["thc"] == uses["fp16"] == "training"
    assert uses["delta_dnn"] == "deltas"


def test_an_unknown_name_is_a_usage_error():
    assert b"topk, " in run("methods", "topkk", code=1).stderr
    assert b"follow a cast" in run("methods", "fp16+topk", code=1).stderr
