"""Compares what rust-analyzer shows for each name in a locked body and in the bare function.

Signatures are not compared: generated names must be located at the return type, for the compiler to report errors there.

Usage: check.py PROJECT, whose src/lib.rs is functions.rs. tests/checks/editor.sh creates that project.
"""

import re
import signal
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from lsp import Editor

ATTRIBUTE = re.compile(r"^ *#\[(redis_lock)\(.*", re.MULTILINE)
# From an attribute to the closing brace with the same indentation.
FUNCTION = re.compile(r"^(?:( *)#\[redis_lock\(.*\n)+.*\n(?P<body>(?:.*\n)+?)\1}", re.MULTILINE)
# A word, or a string literal, whose words are skipped.
WORD = re.compile(r'\b[A-Za-z]\w*|"[^"]*"')
KEYWORDS = {"async", "await", "else", "if", "let", "loop", "move"}
TIME_LIMIT_SECONDS = 1800


class Name(NamedTuple):
    text: str
    line: int
    column: int


def name_at(source: str, start: int, end: int) -> Name:
    return Name(source[start:end], source.count("\n", 0, start), start - source.rfind("\n", 0, start) - 1)


def names_in(source: str) -> Iterator[Name]:
    for function in FUNCTION.finditer(source):
        for word in WORD.finditer(source, *function.span("body")):
            if word[0] not in KEYWORDS and not word[0].startswith('"'):
                yield name_at(source, *word.span())


def hover(editor: Editor, name: Name) -> str:
    result = editor.query("textDocument/hover", name.line, name.column)
    return str(result["contents"]["value"]) if result else ""


def definition(editor: Editor, name: Name) -> str:
    targets = editor.query("textDocument/definition", name.line, name.column) or []
    place = "{uri}:{range[start][line]}:{range[start][character]}"
    return " ".join(sorted(place.format_map(target) for target in targets))


def check(editor: Editor, source: str) -> bool:
    attributes = [name_at(source, *match.span(1)) for match in ATTRIBUTE.finditer(source)]
    # A server that did not run the macro would show the bare function both times.
    for name in attributes:
        expansion = editor.query("rust-analyzer/expandMacro", name.line, name.column)
        assert "__lock_runtime" in str(expansion), f"{name} is not expanded: {expansion}"
    help_text = hover(editor, attributes[0])
    has_help = all(word in help_text for word in ["distributed lock", "key", "ttl"])

    names = list(names_in(source))
    assert len(names) > len(attributes), "the functions were not found"
    locked = {(query, name): query(editor, name) for query in [definition, hover] for name in names}
    editor.replace_text(ATTRIBUTE.sub("", source))
    differences = {definition: 0, hover: 0}
    for (query, name), found in locked.items():
        bare = query(editor, name)
        # rust-analyzer shows a hover for a primitive type, but no definition.
        assert bare or (query, name.text) == (definition, "u64"), f"{name} is unknown in the bare function"
        if found != bare:
            differences[query] += 1
            print(f"functions.rs:{name.line + 1}: {query.__name__} of `{name.text}`")
            print(f"  bare:   {bare!r:.300}\n  locked: {found!r:.300}")

    for query, count in differences.items():
        print(f"The {query.__name__} differs for {count} of {len(names)} names.")
    print(f"Hovering `redis_lock` shows {'help' if has_help else 'no help'}.")
    return has_help and not any(differences.values())


def main() -> int:
    signal.alarm(TIME_LIMIT_SECONDS)
    project = Path(sys.argv[1]).resolve()
    file = project / "src/lib.rs"
    with closing(Editor(project, file)) as editor:
        return 0 if check(editor, file.read_text()) else 1


if __name__ == "__main__":
    sys.exit(main())
