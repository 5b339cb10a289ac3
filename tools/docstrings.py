"""A Griffe extension that turns the package's plain-text docstrings into Markdown for the site."""

from __future__ import annotations

import re
from typing import Any

import griffe

_ARGUMENTS = re.compile(r"^(\*{0,2}[a-z_]+(?:, [a-z_]+)*): ")
_OUTCOME = re.compile(r"^(Returns|Raises) ")


def to_markdown(text: str) -> str:
    """Lines such as "name: meaning" become list items, and doctests code blocks."""
    return "\n\n".join(map(_paragraph, text.split("\n\n")))


def _paragraph(text: str) -> str:
    if text.startswith(">>>"):
        return f"```pycon\n{text}\n```"
    lines = (_OUTCOME.sub(r"\n\1 ", line) for line in text.split("\n"))
    return "\n".join(_ARGUMENTS.sub(r"\n- `\1`: ", line) for line in lines).strip("\n")


class PlainDocstrings(griffe.Extension):  # type: ignore[misc]
    def on_instance(self, *, obj: Any, **_: Any) -> None:
        if obj.docstring:
            obj.docstring.value = to_markdown(obj.docstring.value)

    def on_attribute_instance(self, *, attr: Any, **_: Any) -> None:
        """Take a `#:` comment on the line or the one before it, and hide initial values."""
        lines = attr.module.lines
        own, before = lines[attr.lineno - 1], lines[attr.lineno - 2].strip()
        comment = own.partition("#: ")[2] or (before[3:] if before.startswith("#: ") else "")
        if comment and not attr.docstring:
            attr.docstring = griffe.Docstring(comment, parent=attr)
        if "dataclasses.dataclass" not in _decorators(attr.parent):
            attr.value = None


def _decorators(owner: Any) -> list[str]:
    return [decorator.callable_path for decorator in getattr(owner, "decorators", ())]
