"""Assembles the guide's programs from its code blocks, as a reader does."""

import re
from dataclasses import dataclass, field
from pathlib import Path

PAGE = (Path(__file__).parents[3] / "lock-runtime/docs/guide.md").read_text()
BLOCK = re.compile(r"^```(\w+)\S*\n(.*?)^```", re.S | re.M)
ATTRIBUTE = re.compile(r"^#\[(?:lock_runtime::)?redis_lock\(.*?\)\]\n(?=async fn (\w+))", re.S | re.M)
PROVIDER_ADDRESS = '"127.0.0.1:4000"'


def block(text: str) -> str:
    [code] = [it[2] for it in BLOCK.finditer(PAGE) if text in it[2]]
    return code


@dataclass
class Step:
    """The program after a section or before an output, and the output that the guide shows for it."""

    name: str
    source: str
    # Each shell command, and its output.
    commands: list[tuple[str, str]] = field(default_factory=list)
    # What the provider prints, or else a program without a server.
    lines: list[str] = field(default_factory=list)


def apply(source: str, language: str, code: str) -> str:
    if language == "diff":
        lines = code.splitlines(keepends=True)
        old = "".join(line[1:] for line in lines if line[0] != "+")
        return replace(source, old, "".join(line[1:] for line in lines if line[0] != "-"))
    if "fn main(" in code:
        return code
    for name in re.findall(r"^(?:async )?fn (\w+)", code, re.M):
        source = re.sub(rf"^(async )?fn {name}\(.*?^}}\n", "", source, flags=re.S | re.M)
    return f"{source}\n{code}"


def steps() -> list[Step]:
    found: list[Step] = []
    source = ""
    for section in PAGE.split("\n## "):
        step = None
        for language, code in BLOCK.findall(section):
            if language in ("rust", "diff") and PROVIDER_ADDRESS not in code:
                source = apply(source, language, code)
                if step is None or step.commands or step.lines:
                    step = Step(f"step_{len(found) + 1}", source)
                    found.append(step)
                step.source = source
            elif language == "console":
                found[-1].commands += re.findall(r"^\$ (.*)\n(.*)", code, re.M)
            elif language == "text":
                found[-1].lines += code.splitlines()
    return found


def service() -> str:
    """Returns the complete program. The last step adds only a test."""
    return steps()[-2].source


def replace(source: str, old: str, new: str) -> str:
    assert source.count(old) == 1, old
    return source.replace(old, new)


def provider() -> str:
    """Returns the stand-in for the providers, which takes its address from the environment here."""
    return block(PROVIDER_ADDRESS).replace(PROVIDER_ADDRESS, 'std::env::var("ADDRESS").unwrap()')


def without_each_attribute(source: str) -> dict[str, str]:
    """Returns, for each locked function, the program without that function's attribute."""
    programs = {it[1]: source[: it.start()] + source[it.end() :] for it in ATTRIBUTE.finditer(source)}
    assert len(programs) == source.count("redis_lock("), "an attribute was not recognized"
    return programs
