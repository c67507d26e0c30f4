"""Builds programs in the project that `tests/checks/postgres.sh` has created."""

import os
import subprocess
from pathlib import Path

PROJECT = Path(os.environ["PROJECT"])


def cargo(*arguments: str) -> str:
    command = ["cargo", *arguments, "--quiet", "--manifest-path", str(PROJECT / "Cargo.toml")]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def write(name: str, source: str) -> str:
    """Adds a program, and returns the option that selects it. An unchanged one is not built again."""
    path = PROJECT / f"examples/{name}.rs"
    path.parent.mkdir(parents=True, exist_ok=True)
    if not path.exists() or path.read_text() != source:
        path.write_text(source)
    return f"--example={name}"


def build(sources: dict[str, str], profile: str = "dev") -> dict[str, Path]:
    """Returns the program for each name."""
    cargo("build", f"--profile={profile}", *(write(*program) for program in sources.items()))
    folder = Path(os.environ["CARGO_TARGET_DIR"]) / ("debug" if profile == "dev" else profile)
    return {name: folder / "examples" / name for name in sources}
