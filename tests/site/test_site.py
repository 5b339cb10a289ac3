"""The site that `make docs` has built stands on its own and documents everything public."""

import json
import re
from pathlib import Path
from urllib.parse import unquote

import gradwire.torch
import pytest

from tools.docstrings import to_markdown

SITE = Path(__file__).resolve().parents[2] / "build/site"


@pytest.mark.parametrize("package", [gradwire, gradwire.torch])
def test_the_python_reference_has_every_public_name_with_its_docstring(package):
    index = json.loads((SITE / "search/search_index.json").read_text())
    texts = {entry["location"]: entry["text"] for entry in index["docs"]}
    for name in set(package.__all__) - {"__version__"}:
        first_word = re.search(r"\w+", getattr(package, name).__doc__)[0]
        assert first_word in texts[f"reference/api.html#{package.__name__}.{name}"], name


def test_every_link_and_image_is_on_the_site():
    pages = [page for page in SITE.rglob("*.html") if page.name != "404.html"]
    assert SITE / "repository/examples/fsdp2.py.html" in pages
    for page in pages:
        for target in set(re.findall(r'(?:href|src)="(?!\w+:)([^"#]+)', page.read_text())):
            path = (page.parent / unquote(target)).resolve()
            assert path.is_relative_to(SITE), (page, target)
            assert path.exists(), (page, target)


def test_arguments_become_a_list_and_doctests_code():
    text = "Do it.\n\nx, y: the first\nand more. z: not an item\nRaises Error.\n\n>>> f(1)\n2"
    assert to_markdown(text) == (
        "Do it.\n\n- `x, y`: the first\nand more. z: not an item\n\nRaises Error.\n\n"
        "```pycon\n>>> f(1)\n2\n```"
    )
