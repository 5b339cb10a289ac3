"""The manual and the examples of 0.19.0, whose programs must keep working.

The archive is `git archive e70b4c76 README.md docs examples`, without specifications and styles.
"""

import re
import textwrap

from compatibility import releases
from guides import run_script
from ranks import free_port, run_ranks, successes


def unpack(folder):
    releases.unpack("0.19.0", folder, "manual")
    return folder


def block(manual, name):
    """`guide/ddp#1` is the second code block of that page."""
    page, number = name.split("#")
    path = manual / ("" if page == "README" else "docs") / f"{page}.md"
    return re.findall(r"```\w*\n(.*?)```", path.read_text(), re.DOTALL)[int(number)]


def with_blocks(manual, code):
    """Replace each line such as `@guide/ddp#1` by that block."""
    return re.sub(
        r"(?m)^( *)@(\S+#\d+)$", lambda at: textwrap.indent(block(manual, at[2]), at[1]), code
    )


def run_on_ranks(manual, code, world, folder):
    """Return what each rank prints. The process group outlives the blocks."""
    body, *rest = with_blocks(manual, code).split("\ndist.destroy_process_group()")
    script = body + "".join(rest) + "\ndist.destroy_process_group()" * bool(rest)
    return successes(run_ranks(run_script, world, script, folder, free_port()))
