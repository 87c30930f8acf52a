"""Lints each file that exempt.txt does not list, and checks the types of the sources.

tests/lint/run calls this from the repository's root, with the tools on the PATH. With
--lock-files, it only prints the lock files whose packages the type checkers need.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections import defaultdict
from pathlib import Path

EXEMPT = Path("tests/lint/exempt.txt")
# The names of these generated files change with each build, so no list can hold them.
BUNDLE = Path("web-demo/dist")
TEST = re.compile(r"(^|/)tests?/|\.test\.\w+$|(^|/)(test_\w+|conftest)\.py$")

# Each language has a pattern for the file's name, and one for the program in a shebang.
LANGUAGES = {
    "javascript": (r".*\.[cm]?[jt]sx?", rb"node"),
    "python": (r".*\.pyi?", rb"python[\d.]*"),
    "shell": (r".*\.(ba)?sh", rb"(ba|da|k)?sh"),
    "crate": (r"Cargo\.toml", None),
}

# This folder's environment has mypy, and serves the files without a requirements.txt.
PYTHON_CLIENT = Path("clients/python")
PYTHON_IMPORTS = "clients/python:packages/python:examples/common"


def language_of(path: Path) -> str | None:
    for language, (name, _) in LANGUAGES.items():
        if re.fullmatch(name, path.name):
            return language
    with path.open("rb") as file:
        first_line = file.readline(200)
    for language, (_, program) in LANGUAGES.items():
        if program and re.match(rb"#!.*\b" + program + rb"(\s|$)", first_line):
            return language
    return None


def repository_files() -> set[Path]:
    """The files that Git tracks, and those that `git add` would add."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(command, text=True).split("\0")
    return {path for path in map(Path, names) if path.is_file()}


def read_exempt() -> set[Path]:
    lines = EXEMPT.read_text().splitlines()
    return {Path(line) for line in lines if line and not line.startswith("#")}


def by_language(paths: set[Path]) -> defaultdict[str | None, list[Path]]:
    groups = defaultdict(list)
    for path in sorted(paths):
        if not path.is_relative_to(BUNDLE):
            groups[language_of(path)].append(path)
    return groups


def without_tests(paths: list[Path]) -> list[Path]:
    return [path for path in paths if not TEST.search(path.as_posix())]


def nearest(name: str, path: Path) -> Path | None:
    """The file with this name in the closest folder above the path."""
    candidates = (folder / name for folder in path.parents)
    return next((file for file in candidates if file.is_file()), None)


def requirements_of(path: Path) -> Path:
    return nearest("requirements.txt", path) or PYTHON_CLIENT / "requirements.txt"


def lock_files(javascript: list[Path], python: list[Path]) -> list[Path]:
    locks = {PYTHON_CLIENT / "requirements.txt"}
    locks.update(requirements_of(path) for path in python)
    for path in javascript:
        if lock := nearest("package-lock.json", path):
            locks.add(lock)
    return sorted(locks)


def refuse(paths: list[Path], reason: str) -> bool:
    for path in paths:
        print(f"{path}: {reason}", flush=True)
    return not paths


def run_on(paths: list[Path], *command: str | Path) -> bool:
    if not paths:
        return True
    if not shutil.which(command[0]):
        sys.exit(f"{command[0]} is not installed; see `tests/run --help`")
    return subprocess.run([*command, *paths], check=False).returncode == 0


def has_workspace_lints(manifest: Path) -> bool:
    lints = tomllib.loads(manifest.read_text()).get("lints")
    return bool(lints == {"workspace": True})


def run_tsc(project: Path, paths: list[Path], exempt: set[Path]) -> bool:
    config = {
        "extends": str(project.resolve()),
        "files": [str(path.resolve()) for path in paths],
        "compilerOptions": {
            "strict": True,
            "allowJs": True,
            "checkJs": True,
            "noEmit": True,
            "emitDeclarationOnly": False,
            "rootDir": str(Path.cwd()),
        },
    }
    # tsc looks for the packages in `types` from the folder of its configuration.
    with tempfile.NamedTemporaryFile(
        "w", dir=project.parent, prefix=".lint-", suffix=".json"
    ) as file:
        json.dump(config, file)
        file.flush()
        command = ["tsc", "--pretty", "false", "--project", file.name]
        result = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)

    # tsc also reports the errors in imported files, which may be exempt.
    errors = re.findall(r"^\S.*(?:\n .*)*", result.stdout, re.MULTILINE)
    if not errors:
        return result.returncode == 0
    passed = True
    for error in errors:
        name = re.split(r"\(\d+,\d+\): error ", error)[0]
        if Path(name) not in exempt:
            print(error, flush=True)
            passed = False
    return passed


def check_javascript_types(paths: list[Path], exempt: set[Path]) -> bool:
    projects = defaultdict(list)
    for path in paths:
        project = nearest("tsconfig.json", path) or Path("tests/lint/tsconfig.json")
        projects[project].append(path)
    results = [run_tsc(project, files, exempt) for project, files in projects.items()]
    return all(results)


def check_python_types(paths: list[Path]) -> bool:
    # mypy refuses two modules of one name, so each folder of imports gets its own run.
    roots = defaultdict(list)
    for path in paths:
        root = path.parent
        while root.name and (root / "__init__.py").is_file():
            root = root.parent
        roots[root].append(path)

    os.environ["MYPYPATH"] = PYTHON_IMPORTS
    results = []
    for root, files in roots.items():
        environment = requirements_of(files[0]).parent / ".venv"
        passed = run_on(
            files,
            PYTHON_CLIENT / ".venv/bin/mypy",
            "--strict",
            "--scripts-are-modules",
            # An imported file is either exempt, or is checked in its own run.
            "--follow-imports=silent",
            "--no-error-summary",
            f"--python-executable={environment}/bin/python",
            f"--cache-dir=target/lint/mypy/{root}",
        )
        results.append(passed)
    return all(results)


def main() -> None:
    present = repository_files()
    exempt = read_exempt()
    files = by_language(present - exempt)
    bare_scripts = [path for path in files["javascript"] if not path.suffix]
    javascript = [path for path in files["javascript"] if path.suffix]
    javascript_sources = without_tests(javascript)
    python_sources = without_tests(files["python"])

    if sys.argv[1:] == ["--lock-files"]:
        print(*lock_files(javascript_sources, python_sources), sep="\n")
        return

    stale = sorted(exempt - present)
    lax_crates = [path for path in files["crate"] if not has_workspace_lints(path)]
    results = [
        refuse(stale, f"no such file; change or delete its line in {EXEMPT}"),
        refuse(bare_scripts, "add an extension, or oxlint and tsc will skip this file"),
        refuse(lax_crates, "add `[lints] workspace = true`, which bans `unwrap`"),
        run_on(javascript, "oxlint", "--config=tests/lint/oxlint.json", "--no-ignore"),
        run_on(files["python"], "ruff", "check", "--quiet"),
        run_on(files["shell"], "shellcheck", "--external-sources", "--format=gcc"),
        check_javascript_types(javascript_sources, exempt),
        check_python_types(python_sources),
    ]
    if not all(results):
        sys.exit(1)


if __name__ == "__main__":
    main()
