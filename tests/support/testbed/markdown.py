"""The code blocks of the repository's Markdown pages."""

import re
import textwrap
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[3]

#: A fenced code block, or a heading outside such blocks.
_PART = re.compile(
    r"^ *```(?P<info>.*)\n(?P<code>(?:.*\n)*?) *```$|^(?P<marks>#+) (?P<title>.*)",
    re.MULTILINE,
)


class Block(NamedTuple):
    """A fenced code block. In "```console anna", the language is `console` and the label is `anna`."""

    #: Without the indentation that a block has in a list.
    code: str
    language: str
    label: str
    #: The titles of the sections that contain the block, outermost first.
    headings: tuple[str, ...]
    #: The text between the block and the previous block or heading, on one line.
    introduction: str


def blocks(page: str, heading: str | None = None, language: str | None = None) -> list[Block]:
    """Returns the blocks of a page, or those of one section with its subsections, or of one language."""
    text = (ROOT / page).read_text()
    found = []
    titles: dict[int, str] = {}
    previous_end = 0
    for part in _PART.finditer(text):
        if part["marks"]:
            level = len(part["marks"])
            titles = {outer: title for outer, title in titles.items() if outer < level} | {level: part["title"]}
        else:
            name, _, label = part["info"].partition(" ")
            introduction = " ".join(text[previous_end : part.start()].split())
            found.append(Block(textwrap.dedent(part["code"]), name, label, tuple(titles.values()), introduction))
        previous_end = part.end()
    return [block for block in found if heading in (None, *block.headings) and language in (None, block.language)]


def code(page: str, heading: str | None = None, language: str | None = "sh") -> list[str]:
    """Returns the code of the blocks that `blocks` selects. Raises if there is none."""
    found = [block.code for block in blocks(page, heading, language)]
    if not found:
        raise LookupError(f"{page} has no `{language}` block under the heading {heading!r}")
    return found


def code_containing(page: str, heading: str | None, text: str, language: str | None = "sh") -> str:
    """Returns the code of the only block that contains a text."""
    found = [block for block in code(page, heading, language) if text in block]
    if len(found) != 1:
        raise LookupError(f"{page} has {len(found)} blocks with {text!r} under the heading {heading!r}, expected 1")
    return found[0]
