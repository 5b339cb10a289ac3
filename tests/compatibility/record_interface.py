"""Write a release's Python signatures, flags, variables, spec strings and uses of its headers."""

import importlib
import json
import re
import subprocess

import gradwire
import gradwire.torch
from cli_testing import run
from compatibility import signatures, specs
from compatibility.plugin_record import record_fields

MODULES = [gradwire, gradwire.dtypes, gradwire.errors, gradwire.torch, gradwire.torch.reference]
INTEGRATIONS = ["accelerate", "flower", "lightning", "torchft", "transformers"]
COMPOUND_SPECS = [
    *("auto(every=9)", "auto(method=topk(keep=0.1))", "fp16+lossless(level=1)", "bf16+auto"),
    *("fp16+auto", "lossless(level=0)", "choco+lossless", "choco(gamma=0.1)+qsgd(levels=3)"),
    *("dgc(momentum=optimizer)", "dgc(keep=0.002,defaults=tuned)"),
    *("bf16+hhuff", "fp16+dhuff"),
]
SWITCH = ["0", "1", "off", "on", "false", "true", "no", "yes", "auto", "ON"]
PLUGIN_VARIABLES = {  # Each has all of its words, or the ends of its range.
    "GRADWIRE_DISABLE": ["0", "off", "false", "no", "auto", "OFF"],  # those that leave it on
    "GRADWIRE_NCCL_COMPRESS": ["always", "max", "never", "MAX", *SWITCH],
    "GRADWIRE_NCCL_FORCE": SWITCH,
    "GRADWIRE_NCCL_HISTORY": [
        *("auto", "off", "on", "false", "true", "0", "500MB", "1.5g", "32 GiB", "1Ti", "50%"),
    ],
    "GRADWIRE_NCCL_QUIET": SWITCH,
    "GRADWIRE_NCCL_REPORT": ["text", "json", "JSON", *SWITCH],
    "GRADWIRE_NCCL_SOCKETS": ["auto", "1", "64"],
    "GRADWIRE_NCCL_THREADS": ["auto", "1", "64"],
    "GRADWIRE_NCCL_TIMEOUT": ["auto", "2", "3200"],
}
# Only gradwire can call these constructors, because their arguments are private objects.
NOT_CONSTRUCTED = [f"gradwire.torch.{name}State" for name in ("Hook", "Sharded", "Pipeline")]
# A template's signature does not tell which types it takes, so these uses are listed.
TEMPLATE_USES = {
    "compress.h": [
        "gradwire::ShapeExtent(arg<int>())",
        "gradwire::FloatOrDoubleRange<std::vector<float>&>",
        *(
            f"gradwire::compress_values(arg<const {values}&>(){shape}{options})"
            for values in ("std::vector<float>", "std::span<const double>")
            for shape in ("", ", {2, arg<std::size_t>()}", ", arg<std::vector<std::int64_t>>()")
            for options in ("", ", arg<gradwire::CompressOptions>()")
        ),
        *(
            f"gradwire::decompress_values(arg<std::vector<std::uint8_t>>(), arg<{out}>(){options})"
            for out in ("std::vector<float>&", "std::span<double>")
            for options in ("", ", arg<gradwire::DecompressOptions>()")
        ),
    ],
}


def write_interface(release, path):
    commands = re.findall(r"^  ([a-z][a-z-]+)  ", run("--help").stdout.decode(), re.MULTILINE)
    interface = {
        "python": signatures.python_api(MODULES) | dict.fromkeys(NOT_CONSTRUCTED),
        "integrations": {
            name: signatures.python_api([importlib.import_module(f"gradwire.integrations.{name}")])
            for name in INTEGRATIONS
        },
        "flags": {name: signatures.flags(name) for name in ["", *commands, signatures.DOCTOR]},
        "plugin_variables": PLUGIN_VARIABLES,
        "plugin_record": record_fields(),
        "specs": listed_specs(),
        "headers": {h.name: list(cxx_uses(h)) for h in sorted(release.glob("include/*/*.h"))},
    }
    text = re.sub(r"\n {3,}|\n  (?=[]}])", "", json.dumps(interface, indent=1))
    path.write_text(text + "\n")


def listed_specs():
    """Return each method bare, with all its defaults, and with each word of each parameter."""
    found = list(COMPOUND_SPECS)
    for name in re.findall(r"^(\S+)  ", run("methods").stdout.decode(), re.MULTILINE)[1:]:
        if name == "delta_dnn":  # needs a reference; a recorded store uses it
            continue
        text = re.sub(r"\n {3,}", " ", run("methods", name).stdout.decode())
        parameters = re.findall(r"^  (\w+)=(\S+) .*\[(.*)\]$", text, re.MULTILINE)
        found.append(name)
        if parameters:
            found.append(f"{name}({','.join(f'{key}={value}' for key, value, _ in parameters)})")
            specs.check(found[-1])
        for key, default, words in parameters:
            if re.fullmatch(r"[\w-]+(, [\w-]+)+", words):
                found += [f"{name}({key}={w})" for w in words.split(", ") if w != default]
    return [spec for spec in found if is_valid(spec)]


def is_valid(spec):
    try:
        specs.check(spec)
    except gradwire.ArgumentError:
        return False
    return True


def cxx_tags(header):
    """Yield the name, kind, enclosing scope and other fields of each public declaration."""
    command = ["ctags", "-f-", "-n", "-u", "--c++-kinds=csgpfmet", "--fields=+aS"]
    command += ["--fields-c++=+{properties}", header]
    private = set()
    for line in subprocess.check_output(command, text=True).splitlines():
        name, _, _, kind, *rest = line.split("\t")
        tag = dict(field.split(":", 1) for field in rest)
        scope = next((tag[k] for k in ("class", "struct", "enum", "namespace") if k in tag), "")
        is_deleted = "delete" in tag.get("properties", "")
        if scope.endswith("::std"):  # ctags takes a call in a requires clause for a declaration.
            continue
        if tag.get("access") == "private" or scope in private:
            private.add(f"{scope}::{name}")
        elif not is_deleted and not name.startswith(("~", "operator", "__anon")):
            yield name, kind, scope, tag


def cxx_uses(header):
    """Yield C++ declarations that compile as long as everything in the header can be used."""
    tags = list(cxx_tags(header))
    types = {name: f"{scope}::{name}" for name, kind, scope, _ in tags if kind in "csgt"}
    abstract = {scope for _, _, scope, tag in tags if "pure" in tag.get("properties", "")}
    listed = TEMPLATE_USES.get(header.name, [])
    templates = {use.partition("(")[0] for use in listed}
    yield from (f"USE(decltype({use}))" for use in listed)
    for name, kind, scope, tag in tags:
        if kind == "t":
            yield f"USE({scope}::{name}*)"
        elif kind in "em":
            is_c_constant = kind == "e" and name.isupper()
            yield f"USE(decltype({'' if is_c_constant else scope}::{name}))"
        elif kind in "pf":
            callee = f"{scope}::{name}"
            if "class" in tag or "struct" in tag:
                callee = scope if scope.endswith(f"::{name}") else f"arg<{scope}&>().{name}"
            if callee in abstract | templates:
                continue
            given = cxx_parameters(tag["signature"])
            arguments = [f"arg<{cxx_type(parameter, types)}>()" for parameter in given]
            for count in sorted({len(given), sum("=" not in p for p in given)}):
                yield f"USE(decltype({callee}({', '.join(arguments[:count])})))"


def cxx_parameters(signature):
    inside = signature[1:].rpartition(")")[0]
    return [p for p in re.split(r",(?![^<]*>)", inside) if p not in ("", "void")]


def cxx_type(parameter, types):
    """The type of a parameter, with the full names of the header's own types."""
    name = r"\w+$|(?<=\(\*) ?\w+"  # the latter of a pointer to a function
    text = re.sub(name, "", parameter.split("=")[0].strip()).strip()
    return re.sub(r"(?<![:\w])\w+", lambda word: types.get(word[0], word[0]), text)
