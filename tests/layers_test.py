"""The rules that hold for the tree as a whole.

Layers: every #include of src/, cli/, python/bindings, examples/ and include/ stays within ALLOWED.
Those within src/lossless also stay within LOSSLESS_PARTS.
Links: relative links in Markdown files resolve.

Each check returns its breaches as sentences; the checks themselves are tested on made-up trees.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent

STAGES = "stages/*"
ORDER = ["base", STAGES, "frame", "lossless", "delta"]
ORDER += ["lossy", "feedback", "exchange", "methods", "training", "device"]

# What each layer of src/ may include besides itself and the public headers. A stage never includes
# another stage, and `frame` knows no method beyond its id.
ALLOWED: dict[str, set[str]] = {layer: set(ORDER[:i]) for i, layer in enumerate(ORDER)}
ALLOWED["frame"] = {"base"}
ALLOWED["feedback"] = {"base"}
ALLOWED["store"] = {"base"}
# The command and the bindings share it. It is not installed.
ALLOWED["files"] = {"base", "store"}
# Know values, indices and symbols, no bytes.
for part in ("select", "quantise", "transform"):
    ALLOWED[f"lossy/{part}"] = {"base"}
ALLOWED["lossy/coder"] = ALLOWED["lossy"] | {"lossy", "feedback"}  # puts the parts together
ALLOWED["exchange/protocol"] = {"base", "frame"}
ALLOWED["exchange/exact"] = ALLOWED["lossy"] | {"exchange/protocol"}
ALLOWED["exchange/lossy"] = ALLOWED["exchange"] | {"exchange/protocol", "exchange/exact"}
ALLOWED["api"] = {*ORDER, "training/host"}  # implements the public headers and the C ABI
ALLOWED["transport"] = {"base"}  # It moves bytes, and is handed its codec.
ALLOWED["tcp"] = {"base", "exchange/protocol", "transport"}  # It implements transport/tcp.h.
ALLOWED["nccl"] = {"base", STAGES, "frame", "lossless", "delta", "transport"}
ALLOWED["training/host"] = set(ORDER)  # It is the part of the averager that needs no MPI.
ALLOWED["mpi"] = {*ORDER, "training/host", "store"}  # It implements gradwire/mpi.h.
MPI_PARTS = ["mpi/transport", "mpi/collectives", "mpi/control", "mpi/checkpoint", "mpi/averager"]
ALLOWED |= {part: ALLOWED["mpi"] | set(MPI_PARTS[:i]) for i, part in enumerate(MPI_PARTS)}

# The parts of src/lossless are its folders, and each pair of files at its top. This says which
# others each may include. A part comes after all that it includes, so there is no cycle.
PIPELINES = {"fast", "hybrid_huffman", "kernels", "planes", "scaled"}
LOSSLESS_PARTS: dict[str, set[str]] = {
    "chunk": set(),
    "fast": {"chunk"},
    "hybrid_huffman": {"chunk", "fast"},  # It stores fractions as level 0 does.
    "kernels": {"chunk"},
    "planes": {"chunk"},
    "scaled": {"chunk"},
    "planning": {"chunk", *PIPELINES},
    "tensor_encoder": {"chunk", "planning", *PIPELINES},
    "repeats": {"chunk", "planes", "tensor_encoder"},  # Its chunks may hold other bodies.
    "tensor_decoder": {"chunk", "repeats", *PIPELINES},
    "plan_cache": {"hybrid_huffman", "repeats", "scaled", "tensor_encoder"},
    "sums": {"chunk", "fast", "tensor_decoder", "tensor_encoder"},
}

# Libraries that only some folders may include; others are free. A public header is a folder of its
# own here, as a program that uses one of them need not have the libraries of another.
LIBRARIES = {
    "xxhash.h": {"base"},
    "mpi.h": {"mpi/transport", "gradwire/mpi.h", "gradwire/mpi_allreduce.h", "examples"},
    "nccl.h": {"gradwire/cuda.h", "examples"},
    "nlohmann/": {"cli", "store", "nccl"},
    "CLI/": {"cli"},
    "nanobind/": {"python/bindings"},
    "fmt/": {*ORDER, "training/host", "api", "mpi", "files", "cli", "python/bindings"},
    "zstd.h": {"lossless", "files"},
    "zlib.h": {"files", "cli", "examples"},
    "zip.h": {"cli"},
}

CLIENTS = ["cli", "python/bindings", "examples"]
#: Only the bindings need these headers, which are not installed.
FOR_BINDINGS = {
    f"methods/{name}.h"
    for name in (
        "copies",
        "forks",
        "inheritance",
        "lgc/access",
        "non_finite",
        "resuming",
        "row_slice",
        "saved_size",
        "scratch",
        "shared_state",
        "state",
        "tensor_state",
        "warm_up",
        "warnings",
    )
} | {"api/plugin_sizes.h", "api/uncleared_decompressor.h", "base/huge_pages.h"}
FOR_BINDINGS |= {"delta/changed_positions.h", "transport/nccl_encryption.h"}
FOR_BINDINGS |= {"base/name_patterns.h", "base/memory_limits.h", "transport/tcp.h"}
FOR_BINDINGS |= {"methods/experimental/mpd/block_mask.h", "methods/policy/planner.h"}
FOR_BINDINGS |= {f"device/{name}.h" for name in ("exchange", "planner", "sparse/bucket", "trials")}
#: Likewise for the command and the bindings.
FOR_TOOLS = {"api/gennorm_study.h", "base/environment.h", "base/threads/cores.h"}
FOR_TOOLS |= {"base/mapping.h"}
FOR_TOOLS |= {"store/run_reader.h"}
FOR_BINDINGS |= {f"training/{path.name}" for path in (ROOT / "src/training").glob("*.h")}
CXX = {".h", ".cc", ".c"}
INCLUDE = re.compile(r'^[ \t]*#[ \t]*include[ \t]*(["<])([^">]+)[">]', re.MULTILINE)
LINK = re.compile(r"\[[^\]]*\]\(\s*<?([^)\s>]+)>?[^)]*\)")
NOT_OURS = {".git", ".venv", "build", "node_modules", "dist"}


def files_under(root: Path, folder: str, suffixes: set[str]) -> list[Path]:
    paths = []
    for parent, folders, names in os.walk(root / folder):
        folders[:] = set(folders) - NOT_OURS  # These can hold far more files than the project.
        paths += [Path(parent, name) for name in names]
    return sorted(path for path in paths if path.suffix in suffixes and path.is_file())


def layer_of(path_in_src: Path) -> str:
    """`stages/predict/taps.h` is of layer `stages/predict`, and so with folders that ALLOWED names;
    all others are of their first folder."""
    parts = path_in_src.parts
    folder = "/".join(parts[:2])
    is_layer = len(parts) > 2 and (parts[0] == "stages" or folder in ALLOWED)
    return folder if is_layer else parts[0]


def may_include(layer: str, other: str) -> bool:
    if layer == other:
        return True
    if other.startswith(f"{layer}/"):  # what a layer is made of
        return True
    allowed = ALLOWED[STAGES if layer.startswith("stages/") else layer]
    whole = STAGES if other.startswith("stages/") else other.split("/")[0]
    return other in allowed or whole in allowed


def includes(path: Path) -> list[tuple[int, bool, str]]:
    text = path.read_text(encoding="utf-8")
    return [
        (text.count("\n", 0, match.start()) + 1, match[1] == '"', match[2])
        for match in INCLUDE.finditer(text)
    ]


def library_breach(folder: str, name: str) -> str | None:
    for prefix, owners in LIBRARIES.items():
        if name.startswith(prefix):
            kind = STAGES if folder.startswith("stages/") else folder
            if kind not in owners:
                return f"<{name}> belongs to {', '.join(sorted(owners))} only"
    return None


def source_breach(root: Path, path: Path, layer: str, quoted: bool, name: str) -> str | None:
    """Why a file of src/ may not have this include, or None."""
    if name.startswith("gradwire/"):
        return None
    if (root / "src" / name).is_file():
        other = layer_of(Path(name))
    elif quoted and (path.parent / name).is_file():
        inside = (path.parent / name).resolve().relative_to((root / "src").resolve())
        other = layer_of(inside)
    elif quoted:
        return f'"{name}" is no file of src/ or include/'
    else:
        return library_breach(layer, name)
    if may_include(layer, other):
        return None
    return f"layer {layer} may not include {other} ({name})"


def client_breach(root: Path, path: Path, folder: str, quoted: bool, name: str) -> str | None:
    """The same for what may see include/gradwire only: clients, and the public headers."""
    if name.startswith("gradwire/"):
        return None
    if folder in ("cli", "python/bindings") and (name.startswith("files/") or name in FOR_TOOLS):
        return None
    if folder == "cli" and name == "base/near_names.h":
        return None
    if folder == "python/bindings" and name in FOR_BINDINGS:
        return None
    if quoted and ((path.parent / name).is_file() or (root / folder / name).is_file()):
        target = path.parent / name if (path.parent / name).is_file() else root / folder / name
        inside = target.resolve().is_relative_to((root / folder).resolve())
        return None if inside else f"{folder} may include include/gradwire only, not {name}"
    if quoted or (root / "src" / name).is_file():
        return f"{folder} may include include/gradwire only, not {name}"
    is_public = folder == "include/gradwire"
    return library_breach(f"gradwire/{path.name}" if is_public else folder, name)


def layer_breaches(root: Path) -> list[str]:
    breaches = []
    for path in files_under(root, "src", CXX):
        layer = layer_of(path.relative_to(root / "src"))
        where = path.relative_to(root)
        if layer not in ALLOWED and not layer.startswith("stages/"):
            breaches.append(f"{where}: src/{layer} is no layer; see docs/internals/architecture.md")
            continue
        for line, quoted, name in includes(path):
            if breach := source_breach(root, path, layer, quoted, name):
                breaches.append(f"{where}:{line}: {breach}")
    for folder in [*CLIENTS, "include/gradwire"]:
        for path in files_under(root, folder, CXX):
            for line, quoted, name in includes(path):
                if breach := client_breach(root, path, folder, quoted, name):
                    breaches.append(f"{path.relative_to(root)}:{line}: {breach}")
    return breaches


def lossless_breaches(root: Path) -> list[str]:
    folder = (root / "src/lossless").resolve()

    def part_of(path: Path) -> str:
        return path.relative_to(folder).parts[0].split(".")[0]

    breaches = []
    for path in files_under(folder, ".", CXX):
        part, where = part_of(path), path.relative_to(root.resolve())
        if part not in LOSSLESS_PARTS:
            breaches.append(f"{where}: {part} is no part of src/lossless; see src/README.md")
            continue
        for line, _, name in includes(path):
            for target in ((base / name).resolve() for base in (path.parent, folder.parent)):
                is_inside = target.is_file() and target.is_relative_to(folder)
                if is_inside and part_of(target) not in {part, *LOSSLESS_PARTS[part]}:
                    breaches.append(f"{where}:{line}: {part} may not include {name}")
    return breaches


def link_breaches(root: Path) -> list[str]:
    breaches = []
    for path in files_under(root, ".", {".md"}):
        text = re.sub(r"^```.*?^```", "", path.read_text("utf-8"), flags=re.DOTALL | re.MULTILINE)
        text = re.sub(r"`[^`\n]*`", "", text)
        for match in LINK.finditer(text):
            target = match[1].split("#")[0]
            if re.match(r"[a-z]+:", target) or not target:
                continue
            if target.startswith("/") or not (path.parent / target).exists():
                breaches.append(f"{path.relative_to(root)}: link to {match[1]} leads nowhere")
    return breaches


# --- the tree ------------------------------------------------------------------


def test_every_include_stays_within_its_layer() -> None:
    assert not layer_breaches(ROOT)


def test_the_parts_of_the_lossless_codec_include_only_what_they_may() -> None:
    assert not lossless_breaches(ROOT)


def test_the_parts_of_the_lossless_codec_form_no_cycle() -> None:
    parts = list(LOSSLESS_PARTS)
    for i, part in enumerate(parts):
        assert LOSSLESS_PARTS[part] <= set(parts[:i]), part


def test_relative_links_in_documents_resolve() -> None:
    assert not link_breaches(ROOT)


# --- the checks ----------------------------------------------------------------


def write(root: Path, name: str, text: str = "") -> None:
    path = root / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")


@pytest.mark.parametrize(
    ("source", "include", "is_breach"),
    [
        ("src/base/a.h", '"base/b.h"', False),
        ("src/base/a.h", '"b.h"', False),
        ("src/base/a.h", '"gradwire/error.h"', False),
        ("src/base/a.h", "<xxhash.h>", False),
        ("src/frame/a.h", "<xxhash.h>", True),
        ("src/base/a.h", '"frame/b.h"', True),
        ("src/base/a.h", "<frame/b.h>", True),
        ("src/base/a.h", '"../frame/b.h"', True),
        ("src/base/a.h", '"nowhere.h"', True),
        ("src/stages/entropy/a.h", '"stages/entropy/b.h"', False),
        ("src/stages/entropy/a.h", '"stages/predict/b.h"', True),
        ("src/stages/entropy/a.h", '"../predict/b.h"', True),
        ("src/stages/entropy/a.h", '"frame/b.h"', True),
        ("src/frame/a.h", '"base/b.h"', False),
        ("src/frame/a.h", '"stages/predict/b.h"', True),
        ("src/lossless/a.h", '"stages/predict/b.h"', False),
        ("src/lossless/a.h", '"frame/b.h"', False),
        ("src/lossless/a.h", '"lossy/b.h"', True),
        ("src/lossless/a.h", '"lossy/select/b.h"', True),
        ("src/lossless/a.h", "<nlohmann/json.hpp>", True),
        ("src/lossy/a.h", '"lossy/select/b.h"', False),
        ("src/lossy/a.h", '"lossless/b.h"', False),
        ("src/lossy/select/a.h", '"base/b.h"', False),
        ("src/lossy/select/a.h", '"b.h"', False),
        ("src/lossy/select/a.h", '"lossy/b.h"', True),
        ("src/lossy/select/a.h", '"stages/entropy/b.h"', True),
        ("src/lossy/select/a.h", '"frame/b.h"', True),
        ("src/lossy/select/a.h", '"lossy/quantise/b.h"', True),
        ("src/feedback/a.h", '"lossy/select/b.h"', True),
        ("src/exchange/a.h", '"lossy/select/b.h"', False),
        ("src/api/a.cc", '"lossless/b.h"', False),
        ("src/lossless/a.h", '"api/b.h"', True),
        ("src/mpi/a.h", '"lossless/b.h"', False),
        ("src/mpi/transport/a.h", "<mpi.h>", False),
        ("src/mpi/control/a.h", "<mpi.h>", True),
        ("src/mpi/a.h", '"api/b.h"', True),
        ("src/api/a.cc", "<mpi.h>", True),
        ("src/api/a.cc", '"mpi/b.h"', True),
        ("src/elsewhere/a.h", "<vector>", True),
        ("cli/a.cc", '"b.h"', False),
        ("cli/a.cc", '"gradwire/compress.h"', False),
        ("cli/a.cc", "<nlohmann/json.hpp>", False),
        ("cli/a.cc", '"base/b.h"', True),
        ("cli/a.cc", "<base/b.h>", True),
        ("cli/a.cc", '"../src/base/b.h"', True),
        ("python/bindings/a.cc", "<nanobind/nanobind.h>", False),
        ("python/bindings/a.cc", '"frame/b.h"', True),
        ("python/bindings/a.cc", '"files/b.h"', False),
        ("python/bindings/a.cc", '"b.h"', True),
        ("src/store/a.cc", "<zstd.h>", True),
        ("examples/a.cc", '"files/b.h"', True),
        ("examples/a.cc", '"base/b.h"', True),
        ("include/gradwire/a.h", "<vector>", False),
        ("include/gradwire/a.h", "<fmt/format.h>", True),
        ("include/gradwire/a.h", "<mpi.h>", True),
        ("include/gradwire/mpi.h", "<mpi.h>", False),
        ("include/gradwire/a.h", '"base/b.h"', True),
    ],
)
def test_an_include_is_a_breach_exactly_where_the_table_says_so(
    tmp_path: Path, source: str, include: str, is_breach: bool
) -> None:
    layers = ["base", "stages/predict", "stages/entropy", "frame", "lossless", "lossy"]
    for layer in [*layers, "lossy/select", "api", "mpi"]:
        write(tmp_path, f"src/{layer}/b.h")
    write(tmp_path, "cli/b.h")
    write(tmp_path, source, f"// A comment.\n#include {include}\n")
    assert bool(layer_breaches(tmp_path)) == is_breach


@pytest.mark.parametrize(
    ("source", "include", "is_breach"),
    [
        ("scaled/a.cc", '"b.h"', False),
        ("scaled/a.cc", '"lossless/chunk/b.h"', False),
        ("kernels/a.cc", '"lossless/scaled/b.h"', True),
        ("kernels/a.cc", '"../scaled/b.h"', True),
        ("chunk/a.h", "<lossless/scaled/b.h>", True),
        ("fast/a.cc", '"lossless/tensor_encoder.h"', True),
        ("tensor_encoder.cc", '"lossless/tensor_encoder.h"', False),
        ("tensor_decoder.cc", '"lossless/tensor_encoder.h"', True),
        ("loose.cc", "<vector>", True),
    ],
)
def test_the_lossless_codec_has_only_the_listed_parts_and_dependencies(
    tmp_path: Path, source: str, include: str, is_breach: bool
) -> None:
    for name in ("chunk/b.h", "scaled/b.h", "tensor_encoder.h"):
        write(tmp_path, f"src/lossless/{name}")
    write(tmp_path, f"src/lossless/{source}", f"#include {include}\n")
    assert bool(lossless_breaches(tmp_path)) == is_breach


def test_a_link_to_a_missing_file_is_a_breach(tmp_path: Path) -> None:
    write(tmp_path, "docs/format.md", "[up](../README.md#top) [web](https://example.org) `[x](y)`")
    assert link_breaches(tmp_path)
    write(tmp_path, "README.md", "[format](docs/format.md)\n```\n[not](a-link.md)\n```\n")
    assert not link_breaches(tmp_path)


#: These test a benchmark itself.
BENCHMARK_TESTS = {
    *("test_benchmark", "test_bench_record", "test_logical_ranks", "test_paper_bench"),
    *("test_plugin_figures", "test_renewal", "test_peers", "test_lgc_controls"),
    *("test_host_cost", "test_long_runs", "test_pretrained_study", "test_replay", "test_study"),
    *("test_class_folders", "test_paper_capture", "test_bench_revision"),
    *("test_libtorch_bench", "test_sweep"),
}


@pytest.mark.parametrize("folder", ["bench", "examples", "testbed", "tests"])
def test_shared_code_comes_from_the_testbed(folder: str) -> None:
    others = "|".join({"bench", "tests"} - {folder})
    uses_others = re.compile(rf'^ *(from |import |#include "[./]*)({others})\b', re.MULTILINE)
    sources = [path for path in (ROOT / folder).rglob("*") if path.suffix in (".py", ".h", ".cc")]
    assert {p.stem for p in sources if uses_others.search(p.read_text("utf-8"))} <= BENCHMARK_TESTS


def test_the_library_includes_none_of_the_headers_for_libtorch():
    included = {name for path in files_under(ROOT, "src", CXX) for _, _, name in includes(path)}
    assert "gradwire/detail/averager.h" in included
    assert [name for name in included if name.startswith("gradwire/libtorch")] == []


def test_only_the_transport_calls_mpi():
    callers = {
        path.relative_to(ROOT / "src/mpi").parts[0]
        for path in files_under(ROOT, "src/mpi", CXX)
        if re.search(r"\bMPI_[A-Z][a-z_]+\(", re.sub(r"//.*", "", path.read_text()))
    }
    assert callers == {"transport"}
