"""MkDocs hooks that make the site complete without the repository.

Pages link to the README, examples and results by their paths in the repository. Those files are
added to the site, source files as listings, and the links are rewritten.
"""

from __future__ import annotations

import posixpath
import re
from pathlib import Path
from typing import Any

from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files

ROOT = Path(__file__).resolve().parent.parent
#: Code, which is left alone, or the path in a relative link.
_LINK = re.compile(r"^```.*?^```|`[^`\n]*`|(?<=\]\()(?!\w+:)([^)#\s]+)", re.DOTALL | re.MULTILINE)
_LANGUAGES = {".py": "python", ".cc": "cpp", ".h": "cpp", ".sh": "sh", ".cmake": "cmake"}
#: These directives of mkdocstrings are added here, since the page is also read as plain Markdown.
_DOCSTRINGS = """
::: gradwire.torch.attach

::: gradwire.torch.hook

::: gradwire.torch
    options:
      filters: ["!^_", "!^(attach|hook)$"]

::: gradwire.integrations.transformers

::: gradwire.integrations.lightning

::: gradwire.integrations.accelerate

::: gradwire.integrations.flower

::: gradwire.integrations.torchft

::: gradwire
"""


def site_path(path: str) -> str:
    """Where a file or folder of the repository is on the site."""
    if path == "README.md":
        return "index.md"
    if path.startswith("docs/"):
        return path.removeprefix("docs/")
    return f"repository/{path}" + ("" if path.endswith((".md", ".png")) else ".md")


def page_text(path: str) -> str:
    source = ROOT / path
    if source.is_dir():
        names = sorted(p.name for p in source.iterdir() if not p.name.startswith((".", "_")))
        return f"# {path}\n\n" + "".join(f"- [{name}]({source.name}/{name})\n" for name in names)
    text = source.read_text(encoding="utf-8")
    if source.suffix == ".md":
        return text + _DOCSTRINGS if path == "docs/reference/api.md" else text
    return f"# {path}\n\n````{_LANGUAGES.get(source.suffix, 'text')}\n{text.rstrip()}\n````\n"


def relink(path: str, text: str) -> tuple[str, list[str]]:
    """Return a page with links that work on the site, and the paths that they lead to."""
    targets = []

    def replace(match: re.Match[str]) -> str:
        if not match[1]:
            return match[0]
        targets.append(posixpath.normpath(posixpath.join(posixpath.dirname(path), match[1])))
        if not (ROOT / targets[-1]).exists():
            raise PluginError(f"{path}: the link to {match[1]} leads nowhere")
        return posixpath.relpath(site_path(targets[-1]), posixpath.dirname(site_path(path)) or ".")

    return _LINK.sub(replace, text), targets


def on_files(files: Files, config: Any) -> Files:
    waiting = ["README.md", *(f"docs/{file.src_uri}" for file in files.documentation_pages())]
    seen = set()
    while waiting:
        if (path := waiting.pop()) in seen:
            continue
        seen.add(path)
        if path.endswith(".png"):
            file = File.generated(config, site_path(path), abs_src_path=str(ROOT / path))
        else:
            text, targets = relink(path, page_text(path))
            file = File.generated(config, site_path(path), content=text)
            waiting += targets
        if (original := files.get_file_from_path(file.src_uri)) is not None:
            files.remove(original)
        files.append(file)
    return files
