"""The papers' pages and the C++ guide agree with the code and the reports that they quote."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PAPERS = ROOT / "docs/papers"


def table_rows(path):
    lines = [line for line in path.read_text().splitlines() if line.startswith("|")]
    heading_and_rows = (line.strip("|").split("|") for line in lines)
    return [[cell.strip() for cell in cells] for cells in heading_and_rows]


def test_the_cpp_guides_snippets_are_from_the_example():
    paths = (ROOT / "examples/mpi_train").iterdir()
    sources = [" ".join(path.read_text().split()) for path in paths]
    snippets = re.findall(r"```cpp\n(.*?)```", (ROOT / "docs/guide/cpp.md").read_text(), re.DOTALL)
    assert snippets
    for snippet in snippets:
        assert any(" ".join(snippet.split()) in source for source in sources), snippet


@pytest.mark.parametrize("page", sorted(PAPERS.glob("*.md")), ids=lambda page: page.stem)
def test_a_papers_page_links_to_files_that_have_the_named_functions(page):
    assert f"(docs/papers/{page.name})" in (ROOT / "README.md").read_text()
    for name, target in re.findall(r"\[`([\w:]+)`\]\(([^)]+\.(?:h|cc|sv))\)", page.read_text()):
        words = set(re.findall(r"\w+", (PAPERS / target).read_text()))
        assert set(name.split("::")) <= words, f"{target} has no {name}"


def test_the_codecs_page_quotes_its_report():
    heading, *rows = table_rows(ROOT / "bench/results/codec/paper.md")
    columns = [heading.index(name) for name in ("hybrid tables", "level 2", "ndzip", "zstd-1")]
    page = {name.strip("*"): cells for name, *cells in table_rows(PAPERS / "codec.md")}
    for model in ("ResNet-50", "VGG16", "ViT", "BERT", "Mean"):
        stem = model.lower().replace("-", "")
        found = [row for row in rows if row[0].startswith(stem) and len(row) == len(heading)]
        half = len(found) // 2
        for precision, stages in {"f32": found[:half], "bf16 autocast": found[half:]}.items():
            expected = [" / ".join(f"{float(row[i]):.3f}" for row in stages) for i in columns]
            assert page[f"{model}, {precision}"] == expected


def test_gennorms_page_quotes_its_report():
    heading, _, *rows = table_rows(ROOT / "bench/results/codec/gennorm.md")
    results = [dict(zip(heading, row, strict=True)) for row in rows]
    shown = ["file", "beta", "entropy", "GenNorm", "normal", "Huffman: GenNorm", "Huffman: normal"]
    expected = [[row[key] for key in shown] for row in results if "1+5+2" in row["grid"]]
    assert table_rows(PAPERS / "gennorm.md")[-4:] == expected
    for row in results:
        assert float(row["Huffman: GenNorm"]) < float(row["Huffman: normal"]), row


def test_lgcs_page_quotes_its_report():
    _, _, _dense, *rows = table_rows(ROOT / "bench/results/methods/lgc.md")
    expected = [[run, change, error, fewer] for run, _, _, change, error, fewer, _ in rows]
    assert table_rows(PAPERS / "lgc.md")[-len(rows) :] == expected
